// A time series chart. uPlot is loaded on first use.

import "uplot/dist/uPlot.min.css";
import "./chart.css";

import { useEffect, useRef } from "preact/hooks";
import type UPlot from "uplot";

import { colourOf } from "../../lib/colour";
import { isDark } from "../../lib/theme";

export interface Line {
  name: string;
  /** A CSS variable. */
  colour: string;
  text: (value: number) => string;
  /** Plots the line on an axis from 0 to at least 100, on the right if there are other lines. */
  isPercent?: boolean;
}

export interface ChartProps {
  /** Summary of the current values, for screen readers. */
  summary: string;
  lines: readonly Line[];
  /** Data columns: the times in seconds, then the values of each line. A null value leaves a gap. */
  data: readonly (readonly (number | null)[])[];
  /** Length of the displayed time window, in seconds. If set, the x values are Unix time. */
  lastSeconds?: number;
}

const HEIGHT = 190;
/** Tick intervals for byte axes: powers of two give round numbers of KiB, MiB and GiB. */
const BINARY = Array.from({ length: 50 }, (_, power) => 2 ** power);

export function Chart({ summary, lines, data, lastSeconds }: ChartProps) {
  const box = useRef<HTMLDivElement>(null);
  const plot = useRef<UPlot | null>(null);
  const latest = useRef(data);
  latest.current = data;
  const dark = isDark();

  useEffect(() => {
    const element = box.current;
    if (!element) return;
    let isGone = false;
    const sizes = new ResizeObserver(() =>
      plot.current?.setSize({ width: element.clientWidth, height: HEIGHT }),
    );
    void import("uplot").then(({ default: Plot }) => {
      if (isGone) return;
      plot.current = new Plot(
        optionsOf(lines, element.clientWidth, lastSeconds),
        latest.current as UPlot.AlignedData,
        element,
      );
      sizes.observe(element);
    });
    return () => {
      isGone = true;
      sizes.disconnect();
      plot.current?.destroy();
      plot.current = null;
    };
  }, [dark, lines, lastSeconds]);

  useEffect(() => plot.current?.setData(data as UPlot.AlignedData), [data]);
  return (
    <div class="chart">
      <div ref={box} class="plot" role="img" aria-label={summary} />
      <ul>
        {lines.map(({ name, colour, text }, index) => (
          <li key={name}>
            <span class="swatch" style={{ background: `var(${colour})` }} />
            {name} <strong>{lastOf(data[index + 1], text)}</strong>
          </li>
        ))}
      </ul>
    </div>
  );
}

function lastOf(column: readonly (number | null)[] | undefined, text: Line["text"]): string {
  const value = column?.at(-1);
  return value === null ? "not measured" : text(value ?? 0);
}

/** Formats a time in the browser's time zone: `20:05`. */
const timeOfDay = (seconds: number) => new Date(seconds * 1000).toTimeString().slice(0, 5);

function optionsOf(lines: readonly Line[], width: number, lastSeconds?: number): UPlot.Options {
  const [text, line] = [colourOf("--muted"), colourOf("--line")];
  const axis = { stroke: text, grid: { stroke: line, width: 1 }, ticks: { show: false } };
  const left = lines.find(({ isPercent }) => !isPercent);
  const hasPercent = lines.some(({ isPercent }) => isPercent);
  const percent: UPlot.Axis = {
    ...axis,
    scale: "percent",
    ...(left ? { side: 1, size: 50, grid: { show: false } } : { size: 84 }),
    values: (_, marks) => marks.map((mark) => `${mark} %`),
  };
  return {
    width,
    height: HEIGHT,
    cursor: { show: false },
    legend: { show: false },
    scales: {
      x: lastSeconds ? { range: (_, __, max) => [max - lastSeconds, max] } : { time: false },
      y: { range: (_, __, max) => [0, Math.max(max * 1.08, 1)] },
      percent: { range: (_, __, max) => [0, Math.max(max, 100)] },
    },
    axes: [
      { ...axis, values: (_, marks) => marks.map((mark) => (lastSeconds ? timeOfDay(mark) : `${mark} s`)) },
      {
        ...axis,
        show: left !== undefined,
        size: 84,
        incrs: BINARY,
        values: (_, marks) => marks.map((mark) => left?.text(mark) ?? ""),
      },
      ...(hasPercent ? [percent] : []),
    ],
    series: [
      {},
      ...lines.map(({ colour, isPercent }) => ({
        scale: isPercent ? "percent" : "y",
        stroke: colourOf(colour),
        width: 2,
        points: { show: false },
      })),
    ],
  };
}
