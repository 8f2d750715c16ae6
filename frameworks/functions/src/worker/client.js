// Runs a Node.js handler as a client of Lambda's Runtime API.
"use strict";

const fs = require("node:fs");
const http = require("node:http");
const path = require("node:path");
const { pathToFileURL } = require("node:url");

const env = process.env;
const agent = new http.Agent({ keepAlive: true, maxSockets: 1 });

function request(method, route, body) {
  const url = `http://${env.AWS_LAMBDA_RUNTIME_API}/2018-06-01/runtime/${route}`;
  return new Promise((resolve, reject) => {
    const sent = http.request(url, { method, agent }, (response) => {
      const chunks = [];
      response.on("data", (chunk) => chunks.push(chunk));
      response.on("end", () => resolve([response.headers, Buffer.concat(chunks)]));
    });
    sent.on("error", reject).end(body);
  });
}

function fault(name, message) {
  return Object.assign(new Error(message), { name });
}

/** Logs an error, and returns Lambda's error object. */
function describe(error) {
  console.error(error);
  const isError = error instanceof Error;
  return JSON.stringify({
    errorType: isError ? error.name : typeof error,
    errorMessage: isError ? error.message : String(error),
    trace: isError ? String(error.stack).split("\n") : [],
  });
}

async function load() {
  const [name, ...members] = path.basename(env._HANDLER).split(".");
  if (members.length === 0) throw fault("Runtime.MalformedHandlerName", "Bad handler");
  const base = path.resolve(env.LAMBDA_TASK_ROOT, path.dirname(env._HANDLER), name);
  const file = [".js", ".mjs", ".cjs", "/index.js"].map((end) => base + end).find(fs.existsSync);
  if (!file) throw fault("Runtime.ImportModuleError", `Error: Cannot find module '${name}'`);
  const module = await import(pathToFileURL(file)).catch((error) => {
    if (error instanceof SyntaxError) throw fault("Runtime.UserCodeSyntaxError", String(error));
    if (/MODULE_NOT_FOUND/.test(error?.code)) throw fault("Runtime.ImportModuleError", String(error));
    throw error;
  });
  const find = (root) => members.reduce((object, member) => object?.[member], root);
  const handler = find(module) ?? find(module.default);
  if (typeof handler === "function") return handler;
  throw fault("Runtime.HandlerNotFound", `${env._HANDLER} is undefined or not exported`);
}

/** A handler finishes with its promise or its callback, or when nothing is left to wait for. */
function call(handler, headers, event) {
  let callback;
  const finished = new Promise((resolve, reject) => {
    callback = (error, result) => (error == null ? resolve(result) : reject(error));
    const clientContext = headers["lambda-runtime-client-context"];
    const context = {
      functionName: env.AWS_LAMBDA_FUNCTION_NAME,
      functionVersion: env.AWS_LAMBDA_FUNCTION_VERSION,
      memoryLimitInMB: env.AWS_LAMBDA_FUNCTION_MEMORY_SIZE,
      logGroupName: env.AWS_LAMBDA_LOG_GROUP_NAME,
      logStreamName: env.AWS_LAMBDA_LOG_STREAM_NAME,
      awsRequestId: headers["lambda-runtime-aws-request-id"],
      invokedFunctionArn: headers["lambda-runtime-invoked-function-arn"],
      clientContext: clientContext && JSON.parse(clientContext),
      getRemainingTimeInMillis: () => headers["lambda-runtime-deadline-ms"] - Date.now(),
      done: callback,
      succeed: resolve,
      fail: reject,
    };
    process.removeAllListeners("beforeExit").once("beforeExit", () => resolve(null));
    const result = handler(JSON.parse(event), context, callback);
    if (typeof result?.then === "function") result.then(resolve, reject);
  });
  return finished.then((result) => JSON.stringify(result) ?? "null");
}

/** Where an error goes: to the start, to the running call, or between calls only to the log. */
let errorRoute = "init/error";
/** The latest response or error that was sent. */
let reported = Promise.resolve();

/** The process may be in any state, so it reports the error and exits, as on Lambda. */
function crash(error) {
  const [route, body] = [errorRoute, describe(error)];
  errorRoute = null;
  if (route) reported = request("POST", route, body);
  reported.finally(() => process.exit(129));
}

async function main() {
  process.on("uncaughtException", crash);
  process.on("unhandledRejection", (reason) => {
    crash(Object.assign(fault("Runtime.UnhandledPromiseRejection", String(reason)), { cause: reason }));
  });
  const handler = await load().catch(async (error) => {
    await request("POST", "init/error", describe(error));
    process.exit(1);
  });
  if (!errorRoute) return;
  for (;;) {
    errorRoute = null;
    const [headers, event] = await request("GET", "invocation/next");
    const route = `invocation/${headers["lambda-runtime-aws-request-id"]}`;
    errorRoute = `${route}/error`;
    const [kind, body] = await call(handler, headers, event).then(
      (result) => ["response", result],
      (error) => ["error", describe(error)],
    );
    if (!errorRoute) return;
    errorRoute = null;
    await (reported = request("POST", `${route}/${kind}`, body));
  }
}

main();
