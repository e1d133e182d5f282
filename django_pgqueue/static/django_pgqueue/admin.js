// Conveniences only: every page works without this script.
"use strict";
{
    const COPIED_MILLISECONDS = 2000;

    async function copy(button) {
        const code = button.previousElementSibling;
        getSelection().selectAllChildren(code);
        // Browsers offer the Clipboard API only over HTTPS and on localhost.
        if (navigator.clipboard) {
            await navigator.clipboard.writeText(code.textContent);
        } else if (!document.execCommand("copy")) {
            return;
        }
        const label = (button.dataset.label ??= button.textContent);
        button.textContent = button.dataset.copied;
        setTimeout(() => (button.textContent = label), COPIED_MILLISECONDS);
    }

    // The listeners are on the document because the overview replaces its content.
    document.addEventListener("click", (event) => {
        const button = event.target.closest(".pgqueue-copy button");
        if (button) {
            copy(button).catch(() => {}); // if the browser refuses, the text stays selected
        }
        for (const menu of document.querySelectorAll(".pgqueue-menu[open]")) {
            menu.open = menu.contains(event.target);
        }
    });

    document.addEventListener("keydown", (event) => {
        const menu = document.querySelector(".pgqueue-menu[open]");
        if (menu && event.key === "Escape") {
            menu.open = false;
            menu.querySelector("summary").focus();
        }
    });
}
