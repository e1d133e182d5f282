// Fetch this page once a second and copy the elements with data-live, until the page contains #finished.
while (!document.querySelector("#finished")) {
  await new Promise((resolve) => setTimeout(resolve, 1000));
  try {
    const response = await fetch(location.href);
    if (response.redirected) location.reload(); // to the login page
    const page = new DOMParser().parseFromString(await response.text(), "text/html");
    for (const element of document.querySelectorAll("[data-live]")) {
      const latest = page.getElementById(element.id);
      // Screen readers announce every change.
      if (!latest.isEqualNode(element)) element.replaceChildren(...latest.childNodes);
    }
  } catch (error) {
    console.warn("Could not update the page.", error); // The server may be restarting.
  }
}
