// Limits of bandwidth, as people type them.

/** Bytes a second in each unit, in the order of preference. */
const UNITS = { "MiB/s": 2 ** 20, "Mbit/s": 125000, "KiB/s": 1024, "B/s": 1 };

/** A rate in the first unit in which it is a whole number, such as "400 Mbit/s". */
export function rateText(bytesPerSecond) {
  const [unit, size] = Object.entries(UNITS).find(([, one]) => bytesPerSecond % one === 0);
  return `${bytesPerSecond / size} ${unit}`;
}
