// Pages work without this script. It stores the browser's time zone for the server, logs in with
// the token of a login link, and reloads the element with data-live every so many milliseconds.
// On every page, it keeps the state of the connection current in the header and in the title.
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
  const indicator = () => document.querySelector(".connection");
  if (!indicator()) return;
  const area = document.querySelector("[data-live]");
  const message = document.getElementById("refreshing");
  const button = document.getElementById("pause");
  const intervalMs = Number(area?.dataset.live ?? 3000);
  const hiddenIntervalMs = 15000;
  const heldMsMax = 10000;
  let title = document.title.slice(indicator().dataset.warning.length);
  let paused = false;
  let updated = new Date();
  let asked = new Date();

  const clock = (at) => at.toLocaleTimeString("en-GB", { timeZoneName: "short" });

  function show(text) {
    message.textContent = text;
    message.hidden = !text;
  }

  // Until the next update, nothing in the live part may pass for the present state.
  function markAsOld() {
    if (!area || area.classList.contains("old")) return;
    area.classList.add("old");
    area.querySelector(".verdict")?.prepend(`As of ${clock(updated)}: `);
    for (const tick of area.querySelectorAll(".tick")) {
      if (tick.textContent === "now") tick.textContent = updated.toLocaleTimeString("en-GB");
    }
  }

  // Returns a function that finds the element's counterpart after an update.
  function finderOf(element) {
    const address = element.getAttribute("href");
    const owner = element.closest("[data-live] [id]");
    let selector = address ? `a[href="${CSS.escape(address)}"]` : element.localName;
    if (owner) selector = `#${CSS.escape(owner.id)} ${owner === element ? "" : selector}`;
    const index = [...area.querySelectorAll(selector)].indexOf(element);
    return () => area.querySelectorAll(selector)[index] ?? area.querySelector(selector) ?? area;
  }

  // Focus, opened and closed details, and scroll positions stay as the reader left them.
  function replace(content) {
    const active = document.activeElement;
    const findFocused = active !== area && area.contains(active) ? finderOf(active) : null;
    const details = [...area.querySelectorAll("details[id]")].map((one) => [one.id, one.open]);
    const scrolled = [...area.querySelectorAll("pre")].map((one) => [one.scrollLeft, one.scrollTop]);
    area.replaceChildren(content);
    for (const [id, open] of details) document.getElementById(id)?.toggleAttribute("open", open);
    area.querySelectorAll("pre").forEach((one, index) => {
      if (scrolled[index]) [one.scrollLeft, one.scrollTop] = scrolled[index];
    });
    findFocused?.().focus({ preventScroll: true });
  }

  // Whether an update of the live part would disturb the reader.
  function mustWait() {
    return paused || area.querySelector("input:checked")
      || (!getSelection().isCollapsed && area.contains(getSelection().anchorNode));
  }

  function hasInput() {
    return [...document.querySelectorAll("input, textarea, option")].some((one) =>
      one.localName === "option" ? one.selected && !one.defaultSelected && one.index > 0
        : one.checked !== one.defaultChecked || (one.type !== "checkbox" && one.value !== one.defaultValue));
  }

  // Moves the indicator and the title out of a fragment, and into the page.
  function showConnection(content) {
    const heading = content.querySelector("title:not(svg *)");
    title = heading?.textContent ?? title;
    heading?.remove();
    indicator().replaceWith(content.querySelector(".connection"));
    document.title = indicator().dataset.warning + title;
  }

  function showFailure(label, explanation) {
    markAsOld();
    Object.assign(indicator(), {
      className: "connection connection-lost", textContent: label.toLowerCase(), title: explanation,
    });
    document.title = `${label} · raytx`;
    show(`${explanation} This page is from ${clock(updated)}.`);
  }

  // A selection or a tick holds updates back too, but only a lasting one is worth a message.
  function showAge() {
    const isHeld = area && new Date() - updated >= heldMsMax;
    if (paused) markAsOld();
    const why = paused ? "Updates are paused." : "Updates wait until you clear your selection.";
    show(paused || (isHeld && mustWait()) ? `${why} This page is from ${clock(updated)}.` : "");
  }

  async function update() {
    asked = new Date();
    const answer = await fetch(area ? location.href : "/connection", {
      headers: { "X-Fragment": "live" }, redirect: "error", signal: AbortSignal.timeout(10000),
    });
    if (answer.status === 401) {
      if (area && !hasInput()) return location.reload();
      return showFailure("Logged out", "Your login has ended. Send the form to log in without losing it.");
    }
    if (!answer.ok) return showFailure("Not updated", "The console cannot update this page.");
    const fresh = document.createElement("template");
    fresh.innerHTML = await answer.text();
    showConnection(fresh.content);
    if (area && !mustWait()) {
      replace(fresh.content);
      area.classList.remove("old");
      updated = new Date();
    }
    showAge();
  }

  async function refresh() {
    try {
      // The title of a hidden tab is still visible.
      if (!document.hidden || new Date() - asked >= hiddenIntervalMs) await update();
    } catch {
      showFailure("Console unreachable", "The console does not answer.");
    }
    setTimeout(refresh, intervalMs);
  }

  setTimeout(refresh, intervalMs);
  if (!area) return;
  area.tabIndex = -1;
  button.hidden = false;
  button.addEventListener("click", () => {
    paused = !paused;
    button.textContent = paused ? "Resume updates" : "Pause updates";
    button.setAttribute("aria-pressed", String(paused));
    showAge();
  });
})();
