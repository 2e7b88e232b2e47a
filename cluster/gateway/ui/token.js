// The user's token. It is kept only in this tab's session storage, so it ends with the tab and no
// other page can read it.

const PLACE = "tremula.token";
let held = ""; // for a browser without storage

/** The token, or nothing. */
export function token() {
  try {
    return sessionStorage.getItem(PLACE) ?? held;
  } catch {
    return held;
  }
}

/** Set the token, or clear it if the text is empty. */
export function keep(text) {
  held = text;
  try {
    if (text) sessionStorage.setItem(PLACE, text);
    else sessionStorage.removeItem(PLACE);
  } catch {
    // Without storage, it lasts until the page is reloaded.
  }
}
