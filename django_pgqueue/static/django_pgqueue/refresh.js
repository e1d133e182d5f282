/*
 * Refresh a part of the page by fetching the page again and patching the DOM in place.
 *
 * Unchanged nodes are kept, which preserves focus, scroll position, text selection and open <details> elements, and
 * never replaces a button under the pointer. Rows are matched by ID, also if their order changes. The controls are in
 * refresh.html; once the server leaves them out, as for a job that has finished, refreshing ends.
 */
'use strict';
document.addEventListener('DOMContentLoaded', () => {
    const controls = document.getElementById('pgqueue-refresh');
    const live = document.getElementById(controls?.dataset.target);
    if (!live) {
        return;
    }
    const button = controls.querySelector('button');
    const interval = Number(controls.dataset.seconds) * 1000;
    const isOptional = 'optional' in controls.dataset;
    const storageKey = `django_pgqueue.refresh ${location.pathname}`;
    let isPaused = isOptional && !sessionStorage.getItem(storageKey);
    let timer = null;
    let submittedAt = -Infinity;

    const isCounterpart = (current, fresh) => current.nodeName === fresh.nodeName && current.id === fresh.id;

    function patch(current, fresh) {
        if (current === controls || current.isEqualNode(fresh)) {
            return;
        }
        if (current.nodeType !== Node.ELEMENT_NODE) {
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
        const byId = new Map([...current.children].map(child => [child.id, child]));
        let next = current.firstChild;
        for (const child of [...fresh.childNodes]) {
            while (next && next.nodeType === Node.TEXT_NODE && child.nodeType !== Node.TEXT_NODE) {
                const text = next;
                next = next.nextSibling;
                text.remove();
            }
            const moved = child.id && child.id !== next?.id && byId.get(child.id);
            if (moved) {
                next = current.insertBefore(moved, next);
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

    // Django's script for the action list keeps the checkboxes that it found. Give it a new form if they have changed.
    function update(fresh) {
        const checkboxes = () => [...live.querySelectorAll('tr input.action-select')];
        const before = checkboxes();
        const focused = document.activeElement;
        patch(live, fresh);
        if (focused !== document.activeElement) {
            focused.focus({preventScroll: true}); // A row loses the focus when it is moved.
        }
        if (checkboxes().some((box, index) => box !== before[index]) || checkboxes().length < before.length) {
            const form = document.getElementById('changelist-form');
            form.replaceWith(form.cloneNode(true));
            if (checkboxes().length) {
                window.Actions?.(checkboxes());
            }
        }
    }

    function isInUse() {
        const isTyping = document.activeElement?.matches('input:not([type=checkbox]), select, textarea');
        // The server recognizes the second click of a double click by the form's token, which a refresh replaces.
        const isSubmitting = performance.now() - submittedAt < 30_000;
        return isTyping || isSubmitting || live.querySelector('.action-select:checked, .pgqueue-menu[open]');
    }

    function showState(state) {
        for (const text of controls.querySelectorAll('[data-state]')) {
            text.hidden = text.dataset.state !== state;
        }
        button.textContent = isPaused ? button.dataset.resume : button.dataset.pause;
    }

    async function load() {
        const response = await fetch(location.href, {signal: AbortSignal.timeout(15_000)});
        if (!response.ok) {
            throw new Error(response.statusText);
        }
        if (response.redirected) {
            location.reload(); // The session has expired, or the job was deleted.
            return;
        }
        const page = new DOMParser().parseFromString(await response.text(), 'text/html');
        if (!isPaused && !isInUse()) {
            update(page.getElementById(live.id));
            document.title = page.title;
            showState('on');
        }
    }

    async function refresh() {
        if (isPaused || document.hidden || !controls.isConnected) {
            return;
        }
        if (!isInUse()) {
            await load().catch(() => showState('offline'));
        }
        clearTimeout(timer);
        timer = setTimeout(refresh, interval);
    }

    button.addEventListener('click', () => {
        isPaused = !isPaused;
        if (isOptional) {
            sessionStorage.setItem(storageKey, isPaused ? '' : 'on');
        }
        showState(isPaused ? 'paused' : 'on');
        refresh();
    });
    document.addEventListener('submit', () => (submittedAt = performance.now()));
    document.addEventListener('visibilitychange', refresh);
    showState(isPaused ? 'paused' : 'on');
    controls.hidden = false;
    timer = setTimeout(refresh, interval);
});
