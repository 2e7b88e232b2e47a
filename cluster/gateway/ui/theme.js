// The light or dark theme, from the system or the user's choice. This runs before the first paint,
// so that a dark page does not flash white.

const THEME = "tremula.theme";

function applyTheme(choice) {
  if (choice) document.documentElement.dataset.theme = choice;
  else delete document.documentElement.dataset.theme;
}

try {
  applyTheme(localStorage.getItem(THEME));
} catch {
  // Without storage, use the system's preference.
}

/** Whether the page is dark now. */
globalThis.isDark = () => {
  const choice = document.documentElement.dataset.theme;
  return choice ? choice === "dark" : matchMedia("(prefers-color-scheme: dark)").matches;
};

/** Switch the theme. The choice is stored only if it differs from the system's preference. */
globalThis.switchTheme = () => {
  const next = globalThis.isDark() ? "light" : "dark";
  const preferred = matchMedia("(prefers-color-scheme: dark)").matches ? "dark" : "light";
  const choice = next === preferred ? null : next;
  applyTheme(choice);
  try {
    if (choice) localStorage.setItem(THEME, choice);
    else localStorage.removeItem(THEME);
  } catch {
    // Without storage, it lasts until the page is reloaded.
  }
};
