// Checks every page at phone and desktop width, in both colour schemes and with axe. Also checks
// the warning for a node that does not respond.
"use strict";
const { URL1, barriers, check, fits, logIn, newPage, picture, troubles } = require("./lib.cjs");

const PAGES = {
  overview: "/",
  services: "/services",
  machines: "/machines",
  requests: "/requests",
  template: "/edit/service?template=https",
  client: "/client?address=192.0.2.1",
  clients: "/client",
  "address-list": "/address-list",
  service: "/service?service=shop",
  server: "/server?service=talk&backend=be1",
  machine: "/machine?address=192.0.2.11",
  node: "/node?name=lb1",
  act: "/act?do=disable&service=web&backend=be1",
  "add-server": "/add?service=web",
  form: "/edit/service?service=shop",
  "many-services": "/edit/services",
  group: "/edit/group?group=web",
  "backend-form": "/edit/backend?service=web&backend=be1",
  revision: "/history/1",
  document: "/document",
  certificates: "/certificates",
  certificate: "/certificate?name=shop",
  history: "/history",
  report: "/report",
  "report-month": "/report?hours=720",
  "report-service": "/report?service=shop&hours=1",
  alerts: "/alerts",
  users: "/users",
  backup: "/backup",
};
const PHONE = { viewport: { width: 390, height: 844 }, isMobile: true, hasTouch: true, deviceScaleFactor: 2 };
const DESK = { viewport: { width: 1400, height: 900 } };

module.exports = async ({ browser }) => {
  const views = {};
  for (const [name, size] of [["phone", PHONE], ["desk", DESK]]) {
    for (const colorScheme of ["light", "dark"]) {
      const page = await newPage(browser, { ...size, colorScheme });
      await logIn(page, URL1, "alice");
      views[`${name}-${colorScheme}`] = page;
    }
  }
  const wide = [];
  const found = [];
  for (const [name, place] of Object.entries(PAGES)) {
    for (const [view, page] of Object.entries(views)) {
      await page.goto(URL1 + place);
      // Collapsed sections and the other tabs must be accessible too.
      await page.evaluate(() => document.querySelectorAll(".panel").forEach((panel) => panel.classList.add("selected")));
      await page.evaluate(() => document.querySelectorAll("details").forEach((details) => { details.open = true; }));
      if (!(await fits(page))) wide.push(`${view}: ${name}`);
      await picture(page, `${view}-${name}`, { fullPage: name !== "history" && name !== "document" });
      found.push(...(await barriers(page)).map((line) => `${view}: ${name}: ${line}`));
    }
  }
  check(wide.length === 0, "nothing is wider than a phone or a window: " + wide.join(", "));
  check(found.length === 0, "no accessibility findings at either width, light or dark: " + found.join("\n"));
  const phone = views["phone-dark"];

  await phone.goto(URL1);
  await phone.locator("#v-web").tap();
  await phone.locator("#a-web-be3").tap();
  await phone.locator("#do").tap();
  await phone.getByText("web/be3 is draining.").waitFor();
  await phone.getByRole("button", { name: "Enable…" }).tap();
  await phone.locator("#do").tap();
  await phone.getByText("web/be3 is enabled.").waitFor();
  check(true, "a backend is drained and enabled by touch");

  const dark = await newPage(browser, { colorScheme: "dark" });
  await logIn(dark, URL1, "carol");
  await dark.goto(URL1 + "/service?service=web");
  check((await dark.getByRole("link", { name: /^Drain / }).count()) === 0, "a viewer sees no actions");
  await picture(dark, "dark", { fullPage: true });
  check(troubles.length === 0, "no error in the browser, and no request to another host: " + troubles.join("; "));
  await dark.context().setOffline(true);
  await dark.locator("#stale").waitFor({ state: "visible" });
  await picture(dark, "stale");
  check(true, "a page warns when its node does not respond");
  await dark.context().setOffline(false);
  await dark.locator("#stale").waitFor({ state: "hidden" });
  check(true, "the warning disappears when the node responds again");
};
