// 16 by 16 line icons in the text colour. Hidden from screen readers, which read the adjacent text.

const SHAPES = {
  overview: "M2.5 2.5h4v6h-4zM9.5 2.5h4v3.5h-4zM9.5 9h4v4.5h-4zM2.5 11.5h4v2h-4z",
  vm: "M2.5 3h11v7.5h-11zM5.5 13.5h5M8 10.5v3",
  move: "M2.5 5.5h10M9.5 2.5l3 3-3 3M13.5 10.5h-10M6.5 7.5l-3 3 3 3",
  host: "M2.5 2.5h11v4.5h-11zM2.5 9h11v4.5h-11zM5 4.75h.01M5 11.25h.01",
  disk: "M3 4c0-2.4 10-2.4 10 0S3 6.4 3 4v8c0 2.4 10 2.4 10 0V4M3 8c0 2.4 10 2.4 10 0",
  archive: "M2 3h12v3H2zM3 6v7.5h10V6M6.5 9h3",
  network: "M6 2h4v3.5H6zM2 10.5h4V14H2zM10 10.5h4V14h-4zM8 5.5V8M4 10.5V8h8v2.5",
  shield: "M8 2l5 2v4c0 3-2 5-5 6-3-1-5-3-5-6V4z",
  settings: "M2.5 5h11M2.5 11h11M6 3v4M10 9v4",
  tool: "M10.5 2.6a3.3 3.3 0 0 0-3 4.6l-4.7 4.7 1.5 1.5L9 8.7a3.3 3.3 0 0 0 4.4-4L11.5 6.5 9.7 6l-.5-1.8z",
  tasks: "M2 4.5l1.5 1.5L6 3M2 11l1.5 1.5L6 9.5M8.5 4.5H14M8.5 11H14",
  activity: "M1.5 8h3l2-5 3 10 2-5h3",
  bell: "M2.5 11.5h11L12 9V6.5a4 4 0 0 0-8 0V9zM6.5 13.8h3",
  people: "M8 7.5a2.5 2.5 0 1 0 0-5 2.5 2.5 0 0 0 0 5zM3 13.5c.3-3 2.3-4 5-4s4.7 1 5 4",
  menu: "M2.5 4.5h11M2.5 8h11M2.5 11.5h11",
  close: "M4 4l8 8M12 4l-8 8",
  copy: "M5.5 5.5h8v8h-8zM10.5 5.5v-3h-8v8h3",
  right: "M6 3.5L10.5 8 6 12.5",
  down: "M3.5 6L8 10.5 12.5 6",
  light:
    "M8 5.2a2.8 2.8 0 1 0 0 5.6 2.8 2.8 0 0 0 0-5.6zM8 1.5v1.2M8 13.3v1.2M1.5 8h1.2M13.3 8h1.2M3.4 3.4l.9.9M11.7 11.7l.9.9M12.6 3.4l-.9.9M4.3 11.7l-.9.9",
  dark: "M13 9.5A5.5 5.5 0 0 1 6.5 3a5.5 5.5 0 1 0 6.5 6.5z",
  system: "M2.5 3h11v8h-11zM6 13.5h4M8 3v8",
  leave: "M6.5 2.5h-4v11h4M10 5l3 3-3 3M13 8H6",
  console: "M2.5 3h11v10h-11zM5 6l2 2-2 2M8.5 10.5h2.5",
  plus: "M8 3v10M3 8h10",
  search: "M7 11.5a4.5 4.5 0 1 0 0-9 4.5 4.5 0 0 0 0 9zM10.3 10.3l3.2 3.2",
} as const;

export type IconName = keyof typeof SHAPES;

export function Icon({ name }: { name: IconName }) {
  return (
    <svg class="icon" viewBox="0 0 16 16" width="16" height="16" aria-hidden="true">
      <path d={SHAPES[name]} />
    </svg>
  );
}
