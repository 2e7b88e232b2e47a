// The path under which a proxy serves the gateway, such as "/tremula". It is empty at the root.

export const PATH_PREFIX = new URL("..", import.meta.url).pathname.slice(0, -1);
