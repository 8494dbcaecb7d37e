// Results of the host checks, with the commands that fix each problem.

import { touch, useLive } from "../../api/live";
import { hostChecks } from "../../api/sources";
import { counted } from "../../lib/format";
import { Button } from "../../parts/buttons/button";
import { Loaded } from "../../parts/feedback/loaded";
import { Panel } from "../../parts/layout/panel";
import { Status } from "../../parts/feedback/status";
import { Ago } from "../../parts/text/time";
import { unbroken } from "../../parts/text/unbroken";

export function ChecksPanel({ host }: { host: string }) {
  const live = useLive(hostChecks(host));
  const again = (
    <Button little onClick={() => touch(`checks/${host}`)}>
      Check again
    </Button>
  );
  return (
    <Panel title="Checks" flush actions={again}>
      <Loaded live={live}>
        {({ checks }) => {
          const problems = checks.filter(({ result }) => result !== "ok");
          return (
            <>
              <table>
                <tbody>
                  {problems.map(({ check, result, message, remedy }) => (
                    <tr key={`${check} ${message}`}>
                      <th>{check}</th>
                      <td>
                        <Status tone={result === "failed" ? "bad" : "warn"}>{result}</Status>
                      </td>
                      <td class="wrap">
                        {unbroken(message)}
                        {remedy !== null && (
                          <div>
                            Fix: <code>{remedy}</code>
                          </div>
                        )}
                      </td>
                    </tr>
                  ))}
                </tbody>
              </table>
              <p class="nothing">
                {counted(checks.length - problems.length, "check")} passed <Ago ms={live.readMs} />.
              </p>
            </>
          );
        }}
      </Loaded>
    </Panel>
  );
}
