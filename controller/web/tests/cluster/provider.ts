// Runs a real OpenID Connect provider on loopback, with a custom log-in page because the default loads an external font.

import { once } from "node:events";
import type { Server } from "node:http";

import Provider from "oidc-provider";

export interface Person {
  name: string;
  groups: string[];
  /** Where the provider sends the name and groups. This differs between providers. */
  toldIn?: "id_token" | "userinfo";
}

const LOG_IN_PAGE = `<!doctype html><title>Provider</title><form><label>Account <input name="account"></label></form>`;

/** Starts the provider. `people` is keyed by account and is read at each log-in. */
export async function startProvider(
  issuer: string,
  controller: string,
  people: Map<string, Person>,
): Promise<Server> {
  const provider = new Provider(issuer, {
    clients: [
      {
        client_id: "drover",
        client_secret: process.env.DROVER_CLIENT_SECRET,
        redirect_uris: [`${controller}/sso/callback`],
      },
    ],
    pkce: { required: () => true },
    claims: { openid: ["sub"], profile: ["preferred_username", "groups"] },
    conformIdTokenClaims: false,
    cookies: { keys: [crypto.randomUUID()], long: { sameSite: "lax" } },
    features: { devInteractions: { enabled: false } },
    ttl: {
      AccessToken: 600,
      AuthorizationCode: 600,
      Grant: 600,
      IdToken: 600,
      Interaction: 600,
      Session: 600,
    },
    renderError: (context, error) => {
      context.body = error;
    },
    findAccount: (_, sub) => ({
      accountId: sub,
      claims: (use) => {
        const { name, groups, toldIn = "id_token" } = people.get(sub) ?? {};
        return use === toldIn ? { sub, preferred_username: name, groups } : { sub };
      },
    }),
  });
  provider.use(async (context, next) => {
    const accountId = context.query.account;
    if (!context.path.startsWith("/interaction/")) {
      await next();
    } else if (typeof accountId === "string") {
      const grant = new provider.Grant({ accountId, clientId: "drover" });
      grant.addOIDCScope("openid profile");
      const result = { login: { accountId }, consent: { grantId: await grant.save() } };
      context.redirect(await provider.interactionResult(context.req, context.res, result));
    } else {
      context.body = LOG_IN_PAGE;
    }
  });
  const { port, hostname } = new URL(issuer);
  const server = provider.listen(Number(port), hostname);
  await once(server, "listening");
  return server;
}
