// A value as text, as JSON or as hex.

import { pretty } from "./text.js";

const SHOWN = 65_536; // bytes; more would slow the browser down

/** Decode a value with its encoding to bytes. */
export function bytesOf(value, encoding) {
  return encoding === "base64"
    ? Uint8Array.from(atob(value), (character) => character.charCodeAt(0))
    : new TextEncoder().encode(value);
}

/** A value in one of the forms "text", "json" and "hex". */
export function shown({ value, value_encoding: encoding }, form) {
  if (form === "hex") return hex(bytesOf(value, encoding));
  const text = encoding === "base64" ? new TextDecoder().decode(bytesOf(value, encoding)) : value;
  const whole = form === "json" ? pretty(text) : text;
  return whole.length > SHOWN
    ? `${whole.slice(0, SHOWN)}\n… ${whole.length - SHOWN} more characters`
    : whole;
}

/** Choose the best form for a value. */
export function formOf({ value, value_encoding: encoding }) {
  if (encoding === "base64") return "hex";
  return /^\s*[[{]/.test(value) && pretty(value) !== value ? "json" : "text";
}

function hex(bytes) {
  const lines = [];
  for (let place = 0; place < Math.min(bytes.length, SHOWN / 4); place += 16) {
    const part = [...bytes.subarray(place, place + 16)];
    const codes = part.map((byte) => byte.toString(16).padStart(2, "0")).join(" ");
    const text = part
      .map((byte) => (byte > 31 && byte < 127 ? String.fromCharCode(byte) : "."))
      .join("");
    lines.push(`${place.toString(16).padStart(6, "0")}  ${codes.padEnd(47)}  ${text}`);
  }
  if (bytes.length > SHOWN / 4) lines.push(`… ${bytes.length - SHOWN / 4} more bytes`);
  return lines.join("\n");
}
