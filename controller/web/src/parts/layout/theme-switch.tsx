import { type Theme, theme, THEMES } from "../../lib/theme";
import { Icon } from "../buttons/icon";

const NAMES: Record<Theme, string> = {
  system: "System theme",
  light: "Light theme",
  dark: "Dark theme",
};

export function ThemeSwitch() {
  return (
    <fieldset class="themes">
      <legend class="for-readers">Theme</legend>
      {THEMES.map((choice) => (
        <label key={choice} title={NAMES[choice]}>
          <input
            type="radio"
            name="theme"
            aria-label={NAMES[choice]}
            checked={theme.value === choice}
            onChange={() => (theme.value = choice)}
          />
          <Icon name={choice} />
        </label>
      ))}
    </fieldset>
  );
}
