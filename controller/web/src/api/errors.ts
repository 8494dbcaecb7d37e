// Request errors, with the cluster's message if there is one.

import { inFormWords } from "../lib/field-names";
import type { Reason } from "./types";

export class ApiError extends Error {
  override readonly name = "ApiError";

  constructor(
    message: string,
    /** The cluster's stable error code, or `unreachable` if there was no response. */
    readonly code: string,
    /** HTTP status; 0 if there was no response. */
    readonly status = 0,
    /** The field of the request that is at fault. */
    readonly field: string | null = null,
    readonly requestId: string | null = null,
  ) {
    super(message);
  }

  /** Whether the error is transient: no leader, or no response. */
  get passing(): boolean {
    return this.status === 0 || this.status === 503;
  }
}

export function unreachable(): ApiError {
  return new ApiError("The controller is unreachable", "unreachable");
}

export function cancelled(): ApiError {
  return new ApiError("The request was cancelled", "cancelled");
}

/** Converts an error response. Other bodies than the cluster's JSON, such as a proxy's page, are hidden. */
export function errorFrom(status: number, body: unknown): ApiError {
  const error = isRecord(body) && isRecord(body.error) ? body.error : {};
  const text = (value: unknown) => (typeof value === "string" && value !== "" ? value : null);
  const fallback =
    status === 413
      ? "A proxy refused the request as too large; raise its limit (client_max_body_size in nginx)"
      : `The controller answered with status ${status}`;
  const [message, field] = [text(error.message), text(error.field)];
  return new ApiError(
    message === null ? fallback : inFormWords(message, field),
    text(error.code) ?? "internal",
    status,
    field,
    text(error.request_id),
  );
}

/** Builds the error for an operation that the cluster accepted but that later failed. */
export function failure(what: string, reason: Reason | null): ApiError {
  return new ApiError(reason ? `${what}: ${reason.message}` : what, reason?.code ?? "cancelled");
}

/** Converts any thrown value. Anything but an `ApiError` is reported as a bug in the console. */
export function errorOf(error: unknown): ApiError {
  if (error instanceof ApiError) return error;
  return new ApiError(error instanceof Error ? error.message : String(error), "internal");
}

/** Whether the cluster's feature level, or its leader, is too old for the request. */
export function needsUpgrade(error: unknown): boolean {
  return errorOf(error).code === "protocol_version";
}

function isRecord(value: unknown): value is Record<string, unknown> {
  return typeof value === "object" && value !== null;
}
