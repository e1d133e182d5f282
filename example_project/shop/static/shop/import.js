// Fetch this page once a second and copy its progress, until the import has finished.
const bar = document.querySelector("progress");
const status = document.querySelector("#status");

while (!document.querySelector("#finished")) {
  await new Promise((resolve) => setTimeout(resolve, 1000));
  try {
    const response = await fetch(location.href);
    if (response.redirected) location.reload(); // to the login page
    const page = new DOMParser().parseFromString(await response.text(), "text/html");
    const latest = page.querySelector("#status");
    bar.value = page.querySelector("progress").value;
    // Screen readers announce every change.
    if (latest.textContent !== status.textContent) status.replaceChildren(...latest.childNodes);
  } catch (error) {
    console.warn("Could not update the progress.", error); // The server may be restarting.
  }
}
