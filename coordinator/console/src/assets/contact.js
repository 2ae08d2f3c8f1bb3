// Whether the coordinator still answers, and whether what the page shows is current.

/** After this time without a sign of the coordinator, it counts as lost. */
export const LOST_AFTER = 12000;
/** Even a request to a lost coordinator gets this long, because it may be back. */
const MIN_WAIT = 4000;
/** A login may wait for several domain controllers. */
const MAX_LOGIN_WAIT = 30000;
const MAX_READ_WAIT = 120000;

/** Times are in milliseconds. */
export const contact = {
  /** Whether events are followed, which needs a session. */
  isFollowing: false,
  /** The stream of events has failed, and is not open again yet. */
  isBroken: false,
  /** The last answer or event of any kind. */
  answeredAt: Date.now(),
  /** The last answer or event of a leader that had its quorum. */
  confirmedAt: Date.now(),
  /** Since when the coordinator has no leader, as it has said; 0 if it has one. */
  staleSince: 0,
};

export function noteAnswer({ staleSince, isFromLeader }) {
  contact.answeredAt = Date.now();
  if (staleSince) contact.staleSince = staleSince;
  else if (isFromLeader) Object.assign(contact, { staleSince: 0, confirmedAt: Date.now() });
}

/**
 * Gives the result of a request, or fails when waiting has no use. A change may take any time while the coordinator
 * shows signs of life, so that slow operations and uploads are not cut off.
 * @template Result
 * @param {Promise<Result>} request
 * @param {boolean} isRead
 * @returns {Promise<Result>}
 */
export function deadline(request, isRead) {
  const startedAt = Date.now();
  const isOverdue = () => {
    const waited = Date.now() - startedAt;
    if (!contact.isFollowing) return waited >= (isRead ? LOST_AFTER : MAX_LOGIN_WAIT);
    if (isRead && waited >= MAX_READ_WAIT) return true;
    return waited >= MIN_WAIT && Date.now() - contact.answeredAt >= LOST_AFTER;
  };

  return new Promise((resolve, reject) => {
    const timer = setInterval(() => {
      if (!isOverdue()) return;
      clearInterval(timer);
      reject(new Error("no answer in time"));
    }, 500);
    request.then(resolve, reject).finally(() => clearInterval(timer));
  });
}

/** Why no page can be current (the name of a text), and since when. Null if all is well. */
export function outage() {
  const { isBroken, answeredAt, confirmedAt, staleSince } = contact;
  const since = Math.min(confirmedAt, staleSince || Infinity);
  if (isBroken || Date.now() - answeredAt >= LOST_AFTER) return { reason: "unreachable", since };
  if (staleSince) return { reason: "stale", since };
  return Date.now() - confirmedAt >= LOST_AFTER ? { reason: "unreachable", since } : null;
}
