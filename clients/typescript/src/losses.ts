/** Recognize the values whose content `JSON.stringify` silently drops or changes. */

import { types } from "node:util";
import { isError } from "./errors.js";

/** Describe a value that JSON would lose, and what to do. `toJSON` has already been applied. */
export function lossIn(value: unknown, holder: object): string | undefined {
  if (typeof value === "number" && !Number.isFinite(value)) return String(value);
  if (typeof value === "symbol") return "a symbol; use a string";
  // In an instance of a class it is a method, not data.
  if (typeof value === "function" && isPlain(holder)) return "a function; call it or remove it";
  if (typeof value !== "object" || value === null || Array.isArray(value)) return undefined;
  const advice = adviceFor(value);
  return advice && `an instance of ${value.constructor?.name || tagOf(value)}; ${advice}`;
}

/** Whether a result would be wrong without this value, and not merely less detailed. */
export function isEssential(value: unknown): boolean {
  const isCollection = types.isMap(value) || types.isSet(value);
  return typeof value === "number" || isCollection || types.isPromise(value);
}

function adviceFor(value: object): string | undefined {
  if (isError(value)) return "pass its message, or the fields that you need";
  if (hasMethod(value, "then")) return "await it";
  if (hasMethod(value, "arrayBuffer")) return "pass `await it.arrayBuffer()` as the whole value";
  if (ArrayBuffer.isView(value) || types.isAnyArrayBuffer(value))
    return "pass bytes as the whole value, or encode them as base64";
  if (hasMethod(value, Symbol.asyncIterator)) return "read it to its end first";
  if (types.isMap(value) || types.isSet(value) || hidesItsState(value))
    return "convert it to plain data, or give it a toJSON method";
  return undefined;
}

/** Whether it would become `{}` although it may hold data, as a RegExp or private fields do. */
function hidesItsState(value: object): boolean {
  if (isPlain(value) || Object.keys(value).length) return false;
  if (tagOf(value) !== "Object") return true;
  for (let each = value; !isPlain(each); each = Object.getPrototypeOf(each)) {
    const members = Reflect.ownKeys(Object.getPrototypeOf(each));
    if (members.some((name) => name !== "constructor")) return true;
  }
  return false;
}

/** Whether it is an array or an object literal, also from another realm, as under Jest. */
function isPlain(value: object): boolean {
  const prototype = Object.getPrototypeOf(value);
  return Array.isArray(value) || prototype === null || Object.getPrototypeOf(prototype) === null;
}

function hasMethod(value: object, name: PropertyKey): boolean {
  return typeof Reflect.get(value, name) === "function";
}

function tagOf(value: object): string {
  return Object.prototype.toString.call(value).slice("[object ".length, -1);
}
