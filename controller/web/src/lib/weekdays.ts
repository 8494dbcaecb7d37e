// The days of a schedule. The cluster writes "every day" as an empty list, and a form as seven chosen days.

export const WEEKDAYS = ["mon", "tue", "wed", "thu", "fri", "sat", "sun"];

export function daysForm(days: string[] = []): string[] {
  return days.length > 0 ? days : WEEKDAYS;
}

export function daysOf(form: string[]): string[] {
  return form.length === WEEKDAYS.length ? [] : form;
}

/** Why the form cannot be submitted. The cluster would take an empty choice for every day. */
export function daysProblem(form: string[]): string | null {
  return form.length === 0 ? "Choose at least one day" : null;
}
