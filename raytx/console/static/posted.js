// A page that answers a form's POST has no address of its own, so Back and Reload would ask to send
// the form again. This gives the page's history entry the address at which the form was opened.
"use strict";
if (document.referrer.startsWith(`${location.origin}/`)) {
  history.replaceState(null, "", document.referrer);
}
