/** JSON with exact integers. */

import { types } from "node:util";
import { DefiniteError, malformed, messageOf } from "./errors.js";
import { isEssential, lossIn } from "./losses.js";

// Python's typed times have a zone suffix, which `new Date` rejects. Its bracket is escaped.
const ZONED_TIME = /("\d[\dT:.+-]{7}[\dT:.+-]*)\\u005b[^"\\]*\]"/g;
const STRING_OR_LONG_INTEGER = /"[^"]*"|(?<![-+.\deE])-?\d{16}\d*(?![.\deE])/g;

type Members = Record<string, unknown>;
type OnLoss = (loss: TypeError) => void;

/** Like `JSON.parse`, but an integer that a number cannot hold exactly becomes a bigint. */
export function parseJson<T = unknown>(text: string): T {
  if (text.includes("\\u005b")) text = text.replace(ZONED_TIME, '$1"');
  const root = { value: JSON.parse(text) };
  if (!/\d{16}/.test(text)) return root.value;
  // A reviver would overflow the stack on deep JSON. So the digits come from a second copy, in
  // which long integers are strings.
  const quoted = text
    .replaceAll("\\\\", "\\u005c")
    .replaceAll('\\"', "\\u0022") // Now every quote starts or ends a string.
    .replace(STRING_OR_LONG_INTEGER, (token) => (token.startsWith('"') ? token : `"${token}"`));
  const pending: [Members, Members][] = [[root, { value: JSON.parse(quoted) }]];
  for (const [parsed, copy] of pending) {
    for (const name of Object.keys(parsed)) {
      const [item, exact] = [parsed[name], copy[name]];
      if (item && typeof item === "object") pending.push([item as Members, exact as Members]);
      else if (item !== exact && !Number.isSafeInteger(item)) parsed[name] = BigInt(String(exact));
    }
  }
  return root.value;
}

/** Like `JSON.stringify`, but it writes bigints, and refuses values that JSON would lose. */
export function stringifyJson(value: unknown): string {
  return stringify(value);
}

/** With `onLoss`, a field that JSON would lose is reported instead of refused. */
export function stringify(value: unknown, onLoss?: OnLoss): string {
  try {
    const text = JSON.stringify(value, function (name, item) {
      return replace(this, name, item, onLoss);
    });
    if (text === undefined) throw new TypeError(`its type is ${typeof value}`);
    return text;
  } catch (error) {
    if (error instanceof DefiniteError) throw error;
    throw malformed(`the value cannot be stored as JSON: ${messageOf(error)}`, { cause: error });
  }
}

function replace(
  holder: Record<string, unknown>,
  name: string,
  value: unknown,
  onLoss?: OnLoss,
): unknown {
  const original = holder[name]; // `value` is the result of its `toJSON`
  // Some programs define `BigInt.prototype.toJSON`.
  if (typeof original === "bigint") return JSON.rawJSON(String(original));
  if (typeof value === "object" && types.isBoxedPrimitive(value)) value = value!.valueOf();
  if (typeof value === "bigint") return JSON.rawJSON(String(value));
  const loss = value === null && types.isDate(original) ? "an invalid Date" : lossIn(value, holder);
  if (loss) {
    const error = new TypeError(`${name ? `"${name}"` : "it"} is ${loss}`);
    if (!onLoss || !name || isEssential(value)) throw error;
    onLoss(error);
  }
  if (typeof value !== "number" || Math.abs(value) <= Number.MAX_SAFE_INTEGER) return value;
  // It may have been rounded. In this notation it is read back as a number, and refused as an id.
  return JSON.rawJSON(value.toExponential());
}
