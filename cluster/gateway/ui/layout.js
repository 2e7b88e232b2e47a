// The containers that screens are built from.

import { h } from "./dom.js";

export const card = (...children) => h("section", { class: "card" }, children);

/** The card of the selected row. */
export const detailCard = ({ key, label }, ...children) =>
  h("section", { class: "card detail", key, "aria-label": label }, children);

/** Cards one below the other. */
export const stack = (...children) => h("div", { class: "stack" }, children);

/** Buttons or labels side by side. */
export const inline = (...children) => h("div", { class: "row" }, children);

/** A heading with its badges and actions. What follows `spacer()` is aligned to the right. */
export const titleBar = (...children) => h("div", { class: "title" }, children);

export const spacer = () => h("span", { class: "spacer" });

/** A paragraph of secondary text. */
export const remark = (...children) => h("p", { class: "quiet" }, children);
