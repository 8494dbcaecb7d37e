import "./style/tokens.css";
import "./style/base.css";
import "./parts/buttons/icon.css";

import { render } from "preact";

import { resume } from "./api/session";
import { App } from "./app";
import { path } from "./lib/router";
import { readOverviewAhead } from "./pages/overview";

const root = document.getElementById("app");
if (root) render(<App />, root);
void resume();
if (path.value === "/") readOverviewAhead();
