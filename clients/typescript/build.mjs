// Compile the package. A fresh clone has no compiler, and `npm pack` does not install one.
import { execSync } from "node:child_process";
import { existsSync, rmSync } from "node:fs";

const compiler = "node_modules/typescript/bin/tsc";
// Standard output belongs to `npm pack`, which prints the name of the file.
const run = (command) => execSync(command, { stdio: ["ignore", 2, 2] });

if (!existsSync(compiler)) {
  // The flags override those that this script inherits from the npm command that runs it.
  run("npm ci --prefix . --include=dev --ignore-scripts --no-dry-run --no-global --no-audit");
}
rmSync("dist", { recursive: true, force: true });
run(`node ${compiler}`);
