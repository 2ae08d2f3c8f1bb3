// Prints the TypeScript declarations of the OpenAPI document on standard input. `.ci/lint` checks the console against them.

import { readFileSync } from "node:fs";

const { paths, components } = JSON.parse(readFileSync(0, "utf8"));

function typeOf(schema) {
  const join = (parts, operator) => `(${parts.map(typeOf).join(operator)})`;
  if (schema.$ref) return schema.$ref.split("/").pop();
  if (schema.enum) return `(${schema.enum.map((value) => JSON.stringify(value)).join(" | ")})`;
  if (schema.allOf) return join(schema.allOf, " & ");
  if (schema.oneOf) return `OneOf<${join(schema.oneOf, " | ")}>`;
  if (Array.isArray(schema.type)) return join(schema.type.map((type) => ({ ...schema, type })), " | ");
  if (schema.type === "array") return `${typeOf(schema.items)}[]`;
  if (schema.type === "integer") return "number";
  if (schema.type !== "object") return schema.type ?? "unknown";
  if (schema.additionalProperties) return `Record<string, ${typeOf(schema.additionalProperties)}>`;
  const field = ([name, value]) => `"${name}"${schema.required?.includes(name) ? "" : "?"}: ${typeOf(value)}`;
  return `{ ${Object.entries(schema.properties ?? {}).map(field).join("; ")} }`;
}

const json = (message) => typeOf(message?.content?.["application/json"]?.schema ?? {});

// The first match counts, and a parameter also matches slashes: so longer paths come first, and fixed ones before others.
const rank = (path) => path.split("/").length * 2 - Number(path.includes("{"));
const calls = Object.keys(paths).sort((a, b) => rank(b) - rank(a)).flatMap((path) =>
  Object.entries(paths[path]).map(([method, { requestBody, responses }]) => {
    const pattern = path.replace("/api/v1", "").replace(/{\w+}/g, "${string}");
    // The lowest status comes first.
    return `Line extends \`${method.toUpperCase()} ${pattern}\` ? { request: ${json(requestBody)}; answer: ${json(Object.values(responses)[0])} } :`;
  }),
);

console.log(`declare namespace Api {
${Object.entries(components.schemas).map(([name, schema]) => `type ${name} = ${typeOf(schema)};`).join("\n")}
type KeysOfAny<T> = T extends object ? keyof T : never;
/** A union in which each member may be asked for the fields of the others. */
type OneOf<T, All = T> = T extends object ? T & { [Key in Exclude<KeysOfAny<All>, keyof T>]?: never } : T;
/** The types of a call such as "GET /jobs?limit=5". */
type Call<Line> = Line extends \`\${infer Bare}?\${string}\` ? Call<Bare> :
${calls.join("\n")}
{ request: never; answer: unknown };
}
interface Promise<T> {
  /** A fallback keeps the type of the answer, and adds its own fields. Outside strict mode, null would make it any. */
  catch<Fallback>(handle: (error: any) => Fallback | PromiseLike<Fallback>): Promise<0 extends 1 & Fallback ? T : T & Partial<Omit<Fallback, keyof T>>>;
}`);
