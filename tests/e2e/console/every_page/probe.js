// Runs in the console's page, and gives the tests `probe`.

const { ROUTES, currentRoute } = await import("/assets/routes.js");
const { mayOpen } = await import("/assets/parts.js");
const { t } = await import("/assets/texts.js");

const send = fetch;
const refusals = [];
let openCalls = 0;

// Without its content type a change is refused, but only after its caller was authorized.
window.fetch = async (url, request = {}) => {
  const isChange = request.body && !/\/(plan|preview)(\?|$)/.test(url);
  const headers = { ...request.headers, ...(isChange && { "content-type": "text/plain" }) };
  openCalls += 1;
  try {
    const answer = await send(url, { ...request, headers });
    if (answer.status === 403) refusals.push(`403 for ${request.method} ${url}`);
    // The call is open until its body has arrived.
    await answer.clone().arrayBuffer();
    return answer;
  } finally {
    openCalls -= 1;
  }
};

const all = (selector) => [...document.querySelectorAll(selector)];
const turn = () => new Promise((resolve) => requestAnimationFrame(() => setTimeout(resolve)));

/** Waits until `isReady`, and no call has been open for two frames. */
async function settle(isReady = () => true) {
  for (let idleTurns = 0; idleTurns < 2; await turn()) {
    idleTurns = openCalls === 0 && isReady() ? idleTurns + 1 : 0;
  }
}

async function open(page) {
  const old = document.querySelector("main");
  if (location.hash === page) dispatchEvent(new HashChangeEvent("hashchange"));
  else location.hash = page;
  await settle(() => !old.isConnected);

  for (const box of all("main thead [type=checkbox]:not(:checked)")) box.click();
  await settle();
}

/** Presses each button of the page, and that of the dialog which it opens. */
async function pressAll(page) {
  const buttons = () => all("main button:enabled:not(.id, .day, th *)");
  for (const label of new Set(buttons().map((button) => button.textContent))) {
    if (location.hash !== page) await open(page);
    const button = buttons().find((one) => one.textContent === label);
    if (!button) continue;

    button.click();
    await settle(() => button.type === "submit" || !button.disabled || !button.isConnected || all("dialog").length > 0);
    all("dialog [type=submit]").at(-1)?.click();
    await settle();
    for (const dialog of all("dialog")) dialog.dispatchEvent(new Event("cancel"));
  }
}

/** Whether the window, or a box that hides or scrolls its overflow, cuts a control off. */
function isCutOff(control) {
  const { left, right } = control.getBoundingClientRect();
  const exceeds = (box) => left < box.left - 1 || right > box.right + 1;
  if (exceeds({ left: 0, right: document.documentElement.clientWidth })) return true;

  for (let box = control.parentElement; box !== document.body; box = box.parentElement) {
    if (getComputedStyle(box).overflowX !== "visible" && exceeds(box.getBoundingClientRect())) return true;
  }
  return control.matches("button, .button") && control.scrollWidth > control.clientWidth + 1;
}

window.probe = {
  /** The address of each page that is open to the user, with these objects in its path. */
  pages(objects) {
    const routes = ROUTES.filter((route) => mayOpen(route) && !route.anonymous);
    const object = (_, name) => encodeURIComponent(objects[name]);
    const further = (objects.further_pages ?? []).filter((page) => mayOpen(currentRoute(page).route));
    return [...routes.map(({ path }) => `#/${path.replaceAll(/:(\w+)/g, object)}`), ...further];
  },

  /** What the page offers in vain, and the pages that it links to. */
  async offers(page, pressesButtons) {
    await open(page);
    const links = all("a[href^='#/']").map((link) => link.hash);
    const faults = links.filter((link) => !mayOpen(currentRoute(link).route)).map((link) => `link to ${link}`);
    if (all("main button").some((button) => button.textContent === t("tryAgain"))) {
      faults.push(document.querySelector("main").innerText);
    }

    for (const { href } of all("main a[download]")) await fetch(href, { method: "GET" });
    if (pressesButtons) await pressAll(page);
    return { faults: [...faults, ...refusals.splice(0)], links: links.map((link) => link.split("?")[0]) };
  },

  /** The keys of the rows of a table. Then it goes to the next page, if there is one. */
  async turnPage(label) {
    const keys = () => all(`table[aria-label="${label}"] tbody tr:not(.note)`).map((row) => row.dataset.key);
    const rows = keys();
    const next = all("main button:enabled").find((button) => button.textContent === t("next"));
    next?.click();
    await settle(() => !next || keys()[0] !== rows[0]);
    return { rows, isLast: !next };
  },

  /** The buttons and links of the page that cannot be seen whole. */
  async cutOff(page) {
    await open(page);
    const controls = all("main :is(a, button, summary), header :is(a, button)");
    return controls.filter((one) => one.checkVisibility() && isCutOff(one)).map((one) => one.textContent);
  },
};
