import { WEEKDAYS } from "../../lib/weekdays";
import { capitalized } from "../../lib/words";
import { Check } from "./field";

export function DaysField({ value, onValue }: { value: string[]; onValue: (days: string[]) => void }) {
  const set = (day: string, isOn: boolean) =>
    onValue(WEEKDAYS.filter((each) => (each === day ? isOn : value.includes(each))));
  return (
    <fieldset class="group">
      <legend>Days</legend>
      <div class="row">
        {WEEKDAYS.map((day) => (
          <Check key={day} checked={value.includes(day)} onValue={(isOn) => set(day, isOn)}>
            {capitalized(day)}
          </Check>
        ))}
      </div>
    </fieldset>
  );
}
