import { brand } from "./brand.js";

/** Whether a failed call changed anything. */
export type Written = "no" | "unknown" | "yes";

/** Base class of all errors of this package. The message says what happened and what to do. */
export class StatehouseError extends Error {
  override name = "StatehouseError";
  /** A stable identifier of the failure, such as `Conflict` or `Trimmed`. */
  readonly reason: string;
  /**
   * `"unknown"` for an {@link OutcomeUnknownError}. `"yes"` for the reason `AlreadyCommitted`, whose
   * commit may be an earlier attempt of the same call. Otherwise `"no"`.
   */
  readonly written: Written;
  /** The gateway's response, whose further fields depend on the reason. Empty without one. */
  readonly details: Readonly<Record<string, unknown>>;

  constructor(reason: string, message: string, { cause, details = {} }: ErrorContext = {}) {
    super(message, cause === undefined ? undefined : { cause });
    this.reason = reason;
    this.written = reason === "AlreadyCommitted" ? "yes" : "no";
    this.details = details;
  }
}

interface ErrorContext {
  cause?: unknown;
  details?: Record<string, unknown>;
}

/** A precondition failed, or something that a transaction read has changed. */
export class ConflictError extends StatehouseError {
  override name = "ConflictError";
}

/** A run's thread was deleted, erased or expired. Do not retry. */
export class ThreadDeletedError extends StatehouseError {
  override name = "ThreadDeletedError";
}

/** The request is invalid. Retrying will not help. */
export class InvalidRequestError extends StatehouseError {
  override name = "InvalidRequestError";
}

/** A value cannot be stored exactly. The message names the invalid part. */
export class InvalidValueError extends InvalidRequestError {
  override name = "InvalidValueError";
}

/** The agent, label or version does not exist. */
export class NotFoundError extends StatehouseError {
  override name = "NotFoundError";
}

/** The token is missing or invalid, or its user lacks a permission. */
export class PermissionDeniedError extends StatehouseError {
  override name = "PermissionDeniedError";
}

/** No gateway served the call before the deadline. It may succeed later. */
export class UnavailableError extends StatehouseError {
  override name = "UnavailableError";
}

/** The write may or may not have committed. `cause` is why the last attempt failed. */
export class OutcomeUnknownError extends StatehouseError {
  override name = "OutcomeUnknownError";
  override readonly written: Written = "unknown";
  /** Repeat the same write with this key: it then commits at most once. */
  readonly idempotencyKey: string;

  constructor(idempotencyKey: string, cause: unknown) {
    super(
      "OutcomeUnknown",
      "the write may or may not have committed; repeat it with the idempotencyKey " +
        `${JSON.stringify(idempotencyKey)}, or read the data to find out. ` +
        `The last attempt ended with: ${messageOf(cause)}`,
      { cause },
    );
    this.idempotencyKey = idempotencyKey;
  }
}

brand({
  StatehouseError,
  ConflictError,
  ThreadDeletedError,
  InvalidRequestError,
  InvalidValueError,
  NotFoundError,
  PermissionDeniedError,
  UnavailableError,
  OutcomeUnknownError,
});

/** Return the message of anything that was thrown. */
export function messageOf(error: unknown): string {
  return error instanceof Error ? error.message : String(error);
}

/** Return an error for a bad argument. */
export function invalidRequest(message: string): InvalidRequestError {
  return new InvalidRequestError("InvalidRequest", message);
}

const CLASS_BY_REASON: Record<string, typeof StatehouseError> = {
  Conflict: ConflictError,
  InvalidValue: InvalidValueError,
  ThreadDeleted: ThreadDeletedError,
  // A watch's errors have no status.
  Connection: UnavailableError,
  DeadlineExceeded: UnavailableError,
  NoLeader: UnavailableError,
  NotAuthenticated: PermissionDeniedError,
  Overloaded: UnavailableError,
  PermissionDenied: PermissionDeniedError,
  Unavailable: UnavailableError,
};

const CLASS_BY_STATUS: Record<number, typeof StatehouseError> = {
  400: InvalidRequestError,
  401: PermissionDeniedError,
  403: PermissionDeniedError,
  404: NotFoundError,
  413: InvalidRequestError,
  422: InvalidRequestError,
  429: UnavailableError,
  503: UnavailableError,
};

/** The body of the gateway's error responses. */
export type ErrorBody = { reason: string; detail: string; written: Written };

/** Return whether a response's body is one of the gateway's errors. */
export function isErrorBody(body: unknown): body is ErrorBody {
  const { reason, detail, written } = (body ?? {}) as Record<string, unknown>;
  const isWritten = written === "no" || written === "unknown";
  return typeof reason === "string" && typeof detail === "string" && isWritten;
}

/** Convert an error response of the gateway. */
export function errorOf(status: number, body: ErrorBody): StatehouseError {
  const Class = CLASS_BY_REASON[body.reason] ?? CLASS_BY_STATUS[status] ?? StatehouseError;
  return new Class(body.reason, body.detail, { details: body });
}
