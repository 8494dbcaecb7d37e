/** Writes a typed time as the cluster takes it: `2:00` becomes `02:00`. */
export function timeOfDay(typed: string): string {
  return typed.trim().replace(/^\d:/, "0$&");
}
