// usage: node compat_typescript.mjs OLD_PACKAGE NEW_PACKAGE
//
// Reports breaking changes between two builds of the TypeScript client, for scripts/compat.
//
// Each public declaration of the old package is replaced with an import from the new package, followed by
// probes: code that uses the export in the ways that the old declaration allowed. A probe that does not
// compile is a breaking change. Assigning the new types to the old types would not be enough: TypeScript
// compares method parameters bivariantly, ignores removed optional properties, and treats classes with
// private fields as nominal types.

import { readFileSync } from "node:fs";
import { resolve } from "node:path";
import ts from "typescript";

const [oldPackage, newPackage] = process.argv.slice(2).map((path) => resolve(path));
const { options } = ts.getParsedCommandLineOfConfigFile(`${newPackage}/tsconfig.json`, { noEmit: true }, ts.sys);
options.rootDir = "/";
// Probes import types and values with the same syntax.
options.verbatimModuleSyntax = false;

/** Returns the declaration file of each entry point in a package's `exports`. */
function entryPoints(directory) {
  const { exports } = JSON.parse(readFileSync(`${directory}/package.json`, "utf8"));
  const entries = Object.entries(exports).filter(([name]) => name !== "./package.json");
  return new Map(entries.map(([name, { types }]) => [name, resolve(directory, types)]));
}

const hasModifier = (node, flags) => (ts.getCombinedModifierFlags(node) & flags) !== 0;
const angleBrackets = (items) => (items.length > 0 ? `<${items.join(", ")}>` : "");
const typeParameters = (node) => (node.typeParameters ?? []).map((parameter) => parameter.getText());
const typeArguments = (node) => angleBrackets((node.typeParameters ?? []).map(({ name }) => name.text));
/** Returns the type of a property or variable. Declaration files omit the type of a literal constant. */
const typeOf = (node) => (node.type ?? node.initializer).getText();

/** Returns probes that call `callee` with all arguments of `signature`, and with only the required ones. */
function callProbes(signature, callee, result, outerTypeParameters = [], receiver = []) {
  const generics = angleBrackets([...outerTypeParameters, ...typeParameters(signature)]);
  const firstOptional = signature.parameters.findIndex((parameter) => parameter.questionToken);
  const required = firstOptional < 0 ? signature.parameters : signature.parameters.slice(0, firstOptional);
  return [signature.parameters, required].map((parameters) => {
    const declared = parameters.map(
      (p, i) => `${p.dotDotDotToken ? "..." : ""}a${i}${p.questionToken ? "?" : ""}: ${typeOf(p)}`,
    );
    const passed = parameters.map((p, i) => `${p.dotDotDotToken ? "..." : ""}a${i}`);
    return `${generics}(${[...receiver, ...declared]}): ${result} => ${callee}${typeArguments(signature)}(${passed});`;
  });
}

/** Returns the probes for a member of the class or interface `owner`. */
function memberProbes(owner, member) {
  const self = owner.name.text + typeArguments(owner);
  if (ts.isConstructorDeclaration(member)) return callProbes(member, `new ${self}`, self, typeParameters(owner));
  const isStatic = hasModifier(member, ts.ModifierFlags.Static);
  const receiver = `self: ${isStatic ? `typeof ${owner.name.text}` : self}`;
  const name = member.name?.getText() ?? unsupported(member);
  const access = ts.isIdentifier(member.name) ? `self.${name}` : `self[${name.replace(/^\[|\]$/g, "")}]`;
  const generics = angleBrackets(typeParameters(owner));
  if (ts.isMethodDeclaration(member) || ts.isMethodSignature(member)) {
    const result = typeOf(member) === "this" ? self : typeOf(member);
    return callProbes(member, access + (member.questionToken ? "!" : ""), result, typeParameters(owner), [receiver]);
  }
  const write = (type) => `${generics}(${receiver}, value: ${type}) => { ${access} = value; };`;
  if (ts.isSetAccessor(member)) return [write(typeOf(member.parameters[0]))];
  const type = member.questionToken ? `(${typeOf(member)}) | undefined` : typeOf(member);
  const read = `${generics}(${receiver}) => { const value: ${type} = ${access}; };`;
  return ts.isGetAccessor(member) || hasModifier(member, ts.ModifierFlags.Readonly)
    ? [read]
    : [read, write(typeOf(member))];
}

/** Returns the probes for a top-level declaration, as [member name or "", code] pairs. */
function declarationProbes(node) {
  const name = node.name.text;
  const self = name + typeArguments(node);
  const generics = angleBrackets(typeParameters(node));
  const assign = (from, to) => ["", `${generics}(value: ${from}): ${to} => value;`];
  if (ts.isFunctionDeclaration(node)) return callProbes(node, name, typeOf(node)).map((code) => ["", code]);
  if (ts.isVariableDeclaration(node)) return [assign(`typeof ${name}`, typeOf(node))];
  // An alias can be a parameter or a result, so it must become neither narrower nor wider.
  if (ts.isTypeAliasDeclaration(node)) return [assign(typeOf(node), self), assign(self, typeOf(node))];
  if (!ts.isClassDeclaration(node) && !ts.isInterfaceDeclaration(node)) unsupported(node);

  const bases = (node.heritageClauses ?? []).flatMap((clause) => clause.types.map((type) => type.getText()));
  const probes = bases.map((base) => assign(self, base));
  if (ts.isClassDeclaration(node)) {
    probes.push(["", `void ${name};`]);
  } else {
    // Assignability does not cover inherited optional properties.
    probes.push(...bases.map((base) => assign(`keyof ${base}`, `keyof ${self}`)));
  }
  if (ts.isInterfaceDeclaration(node) && !node.members.some(ts.isMethodSignature)) {
    // Applications create objects of an interface without methods, so it must not gain required properties.
    probes.push(
      assign([...bases, `{ ${node.members.map((member) => member.getText()).join(" ")} }`].join(" & "), self),
    );
  }
  for (const member of node.members) {
    if (hasModifier(member, ts.ModifierFlags.NonPublicAccessibilityModifier)) continue;
    if (member.name && ts.isPrivateIdentifier(member.name)) continue;
    probes.push(...memberProbes(node, member).map((code) => [member.name?.getText() ?? "constructor", code]));
  }
  return probes;
}

function unsupported(node) {
  throw new Error(`cannot generate probes for this kind of declaration: ${node.getText()}`);
}

const oldEntries = entryPoints(oldPackage);
const newEntries = entryPoints(newPackage);
const oldProgram = ts.createProgram([...oldEntries.values()], options);
const checker = oldProgram.getTypeChecker();
const problems = new Set();

// The lines that replace each public declaration. A trailing comment names the subject of each line.
const replacements = new Map();
for (const [entry, file] of oldEntries) {
  if (!newEntries.has(entry)) {
    problems.add(`entry point "${entry}" was removed`);
    continue;
  }
  const specifier = JSON.stringify(newEntries.get(entry).replace(/\.d\.ts$/, ".js"));
  for (const symbol of checker.getExportsOfModule(checker.getSymbolAtLocation(oldProgram.getSourceFile(file)))) {
    const { declarations } = symbol.flags & ts.SymbolFlags.Alias ? checker.getAliasedSymbol(symbol) : symbol;
    const line = ([member, code]) =>
      `${code.replaceAll("\n", " ")} //@ "${entry}" ${symbol.name}${member && `.${member}`}`;
    for (const node of declarations) {
      const statement = ts.isVariableDeclaration(node) ? node.parent.parent : node;
      const name = node.name.text;
      if (replacements.has(statement)) {
        // A further export of the same declaration only has to exist.
        const lines = replacements.get(statement);
        lines.push(line(["", `import { ${symbol.name} as ${name}$${lines.length} } from ${specifier};`]));
        continue;
      }
      const binding = ["", `import { ${symbol.name} as ${name} } from ${specifier}; export { ${name} };`];
      replacements.set(
        statement,
        [...(node === declarations[0] ? [binding] : []), ...declarationProbes(node)].map(line),
      );
    }
  }
}

// Module resolution prefers x.ts to x.d.ts, so the other old files also refer to the new types.
const probeFiles = [];
for (const file of new Set([...replacements.keys()].map((statement) => statement.getSourceFile()))) {
  const path = file.fileName.replace(/\.d\.ts$/, ".ts");
  const lines = file.statements.flatMap((statement) => replacements.get(statement) ?? statement.getText());
  ts.sys.writeFile(path, lines.join("\n"));
  probeFiles.push(path);
}
if (probeFiles.length === 0) problems.add("the old package has no exports to compare");

const probeProgram = ts.createProgram([...probeFiles, ...newEntries.values()], options);
for (const { file, start, messageText } of ts.getPreEmitDiagnostics(probeProgram)) {
  const line = file?.text.split("\n")[file.getLineAndCharacterOfPosition(start).line];
  const subject = line?.split("//@ ")[1] ?? file?.fileName ?? "tsconfig.json";
  problems.add(`${subject}: ${ts.flattenDiagnosticMessageText(messageText, "\n")}`);
}
for (const problem of problems) console.log(problem);
console.log(`checked ${replacements.size} declarations in ${oldEntries.size} entry points`);
process.exitCode = problems.size > 0 ? 1 : 0;
