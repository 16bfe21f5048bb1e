// Pages work without this script. It stores the browser's time zone for the server, logs in with
// the token of a login link, and reloads the element with data-live every so many milliseconds.
"use strict";
(() => {
  // Returns whether the server has rendered the times of another zone.
  function storeZone() {
    const zone = Intl.DateTimeFormat().resolvedOptions().timeZone;
    const cookie = `raytx_zone=${zone}`;
    const isStored = () => document.cookie.split("; ").includes(cookie);
    if (!zone || isStored()) return false;
    document.cookie = `${cookie}; path=/; max-age=31536000; SameSite=Strict`;
    return isStored() && zone !== document.documentElement.dataset.zone;
  }

  function followLoginLink() {
    const token = new URLSearchParams(location.hash.slice(1)).get("token");
    if (!token) return;
    // Some browsers ignore a meta refresh at an address with a fragment.
    if (document.getElementById("reloading")) return location.reload();
    history.replaceState(null, "", location.pathname + location.search);
    const field = document.getElementById("token");
    if (!field) return;
    field.value = token;
    field.form.elements.who.value ||= "console";
    field.form.submit();
  }

  if (storeZone()) location.reload();
  else followLoginLink();
  addEventListener("hashchange", followLoginLink);
})();
(() => {
  const area = document.querySelector("[data-live]");
  if (!area) return;
  const message = document.getElementById("refreshing");
  const button = document.getElementById("pause");
  const intervalMs = Number(area.dataset.live);
  let paused = false;
  let failed = false;
  let updated = new Date();

  const clock = (at) => at.toLocaleTimeString("en-GB", { timeZoneName: "short" });

  function show(text) {
    message.textContent = text;
    message.hidden = !text;
  }

  function selectorOf(element) {
    if (element.id) return "#" + CSS.escape(element.id);
    const address = element.getAttribute("href");
    return address && `${element.localName}[href="${CSS.escape(address)}"]`;
  }

  // Focus, opened and closed details, and scroll positions stay as the reader left them.
  function replace(html) {
    const focused = area.contains(document.activeElement) ? selectorOf(document.activeElement) : null;
    const details = [...area.querySelectorAll("details[id]")].map((one) => [one.id, one.open]);
    const scrolled = [...area.querySelectorAll("pre")].map((one) => [one.scrollLeft, one.scrollTop]);
    const fresh = document.createElement("template");
    fresh.innerHTML = html;
    document.querySelector(".connection").replaceWith(fresh.content.querySelector(".connection"));
    area.replaceChildren(fresh.content);
    for (const [id, open] of details) document.getElementById(id)?.toggleAttribute("open", open);
    area.querySelectorAll("pre").forEach((one, index) => {
      if (scrolled[index]) [one.scrollLeft, one.scrollTop] = scrolled[index];
    });
    if (focused) area.querySelector(focused)?.focus({ preventScroll: true });
  }

  // Whether an update would disturb the reader, or nobody is looking.
  function mustWait() {
    return paused || document.hidden || area.querySelector("input:checked")
      || (!getSelection().isCollapsed && area.contains(getSelection().anchorNode));
  }

  async function refresh() {
    try {
      if (!mustWait()) {
        const answer = await fetch(location.href, {
          headers: { "X-Fragment": "live" }, redirect: "error", signal: AbortSignal.timeout(10000),
        });
        if (answer.status === 401) return location.reload();
        const html = await answer.text();
        if (!answer.ok) throw new Error(String(answer.status));
        if (!mustWait()) replace(html);
        updated = new Date();
        if (failed) show("");
        failed = false;
      }
    } catch {
      failed = true;
      show(`The console does not answer. This page is from ${clock(updated)}.`);
    }
    return setTimeout(refresh, intervalMs);
  }

  button.hidden = false;
  button.addEventListener("click", () => {
    paused = !paused;
    button.textContent = paused ? "Resume updates" : "Pause updates";
    button.setAttribute("aria-pressed", String(paused));
    show(paused ? `Paused at ${clock(new Date())}.` : "");
  });
  setTimeout(refresh, intervalMs);
})();
