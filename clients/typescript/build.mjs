// Compile the package. A fresh clone has no compiler, and `npm pack` does not install one.
import { execSync } from "node:child_process";
import { existsSync, rmSync, writeFileSync } from "node:fs";

const compiler = "node_modules/typescript/bin/tsc";
// Standard output belongs to `npm pack`, which prints the name of the file.
const run = (command) => execSync(command, { stdio: ["ignore", 2, 2] });

if (!existsSync(compiler)) {
  // The flags override those that this script inherits from the npm command that runs it.
  run("npm ci --prefix . --include=dev --ignore-scripts --no-dry-run --no-global --no-audit");
}
rmSync("dist", { recursive: true, force: true });
run(`node ${compiler}`);
// An ESM bundle has no `require` for Node's modules. Bundlers take this build through the condition
// "module", for `import` and `require` alike. Node ignores it, so no program gets both builds.
const asModules = "--module es2022 --moduleResolution bundler --declaration false --noCheck";
run(`node ${compiler} ${asModules} --outDir dist/esm`);
writeFileSync("dist/esm/package.json", '{ "type": "module" }\n');
