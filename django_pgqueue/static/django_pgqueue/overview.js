/*
 * Refresh the overview by fetching the page again and patching the DOM in place.
 *
 * Unchanged nodes are kept, which preserves focus, scroll position, text selection and open <details> elements, and
 * never replaces a button under the pointer. Rows are matched by ID.
 */
'use strict';
{
    const controls = document.getElementById('pgqueue-refresh');
    const live = document.getElementById('pgqueue-live');
    const interval = Number(controls.dataset.seconds) * 1000;
    let isPaused = false;
    let timer = null;

    const isCounterpart = (current, fresh) => current.nodeName === fresh.nodeName && current.id === fresh.id;

    function patch(current, fresh) {
        if (current.isEqualNode(fresh)) {
            return;
        }
        if (current.nodeType === Node.TEXT_NODE) {
            current.data = fresh.data;
            return;
        }
        for (const {name} of [...current.attributes]) {
            if (!fresh.hasAttribute(name) && name !== 'open') {
                current.removeAttribute(name);
            }
        }
        for (const {name, value} of fresh.attributes) {
            if (current.getAttribute(name) !== value) {
                current.setAttribute(name, value);
            }
        }
        patchChildren(current, fresh);
    }

    function patchChildren(current, fresh) {
        const ids = new Set([...fresh.children].map(child => child.id));
        for (const child of [...current.children]) {
            if (child.id && !ids.has(child.id)) {
                child.remove();
            }
        }
        let next = current.firstChild;
        for (const child of [...fresh.childNodes]) {
            while (next && next.nodeType === Node.TEXT_NODE && child.nodeType !== Node.TEXT_NODE) {
                const text = next;
                next = next.nextSibling;
                text.remove();
            }
            if (next && isCounterpart(next, child)) {
                const known = next;
                next = next.nextSibling;
                patch(known, child);
            } else {
                current.insertBefore(document.importNode(child, true), next);
            }
        }
        while (next) {
            const old = next;
            next = next.nextSibling;
            old.remove();
        }
    }

    function showState(state) {
        for (const text of controls.querySelectorAll('[data-state]')) {
            text.hidden = text.dataset.state !== state;
        }
    }

    async function refresh() {
        clearTimeout(timer);
        if (isPaused || document.hidden) {
            return;
        }
        try {
            const response = await fetch(location.href, {signal: AbortSignal.timeout(15_000)});
            if (!response.ok) {
                throw new Error(response.statusText);
            }
            const page = new DOMParser().parseFromString(await response.text(), 'text/html');
            const fresh = page.getElementById('pgqueue-live');
            if (!fresh) {
                location.reload(); // The session may have expired; show the login page.
                return;
            }
            if (!isPaused) {
                patch(live, fresh);
                document.title = page.title;
                showState('on');
            }
        } catch {
            showState('offline');
        }
        timer = setTimeout(refresh, interval);
    }

    controls.addEventListener('click', event => {
        if (event.target.nodeName === 'BUTTON') {
            isPaused = !isPaused;
            event.target.textContent = isPaused ? event.target.dataset.resume : event.target.dataset.pause;
            showState(isPaused ? 'paused' : 'on');
            refresh();
        }
    });
    document.addEventListener('visibilitychange', refresh);
    controls.hidden = false;
    timer = setTimeout(refresh, interval);
}
