// The user's token. It is kept only in this tab's session storage, so it is cleared with the tab
// and no other site can read it.

import { PATH_PREFIX } from "./path_prefix.js";

const STORAGE_KEY = `tremula.token${PATH_PREFIX}`; // one host may serve several clusters
let fallback = ""; // for a browser without storage

/** Return the token, or an empty string. */
export function token() {
  try {
    return sessionStorage.getItem(STORAGE_KEY) ?? fallback;
  } catch {
    return fallback;
  }
}

/** Set the token, or clear it if the text is empty. */
export function setToken(text) {
  fallback = text;
  try {
    if (text) sessionStorage.setItem(STORAGE_KEY, text);
    else sessionStorage.removeItem(STORAGE_KEY);
  } catch {
    // Without storage, it lasts until the page is reloaded.
  }
}
