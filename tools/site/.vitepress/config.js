/**
 * Configures VitePress for Markdown that is written for the repository. `tools/docs.ts` runs a copy of this
 * folder in `dist/`.
 *
 * @module
 */
import { existsSync, readFileSync } from "node:fs";
import { posix } from "node:path";
import { slug } from "github-slugger";

const { repository } = JSON.parse(readFileSync("../../deno.json", "utf8"));

const asIndex = (path) => path.replace(/README\.md/, "index.md");

/** Leads links to a README to its folder's index, and links to source files to the repository. */
function rewriteLink(link, page) {
  if (/^(?:[a-z]+:|#)/.test(link)) return link;
  const path = posix.join(posix.dirname(page), link);
  const file = path.split("#")[0];
  const isPage = existsSync(posix.join("pages", file, file.endsWith(".md") ? "" : "README.md"));
  return isPage ? asIndex(link) : `${repository}/blob/main/${path}`;
}

/** Takes the sidebar from the headings and links of the documentation's index. */
function sidebar() {
  return readFileSync("pages/docs/README.md", "utf8").split(/^## /m).slice(1).map((section) => ({
    text: section.split("\n")[0],
    collapsed: false,
    items: [...section.matchAll(/\[(.+?)\]\((.+?)\)/g)].map(([, text, link]) => ({
      text: text[0].toUpperCase() + text.slice(1),
      link: `/docs/${link}`,
    })),
  }));
}

/** A table with a longer cell is prose, which a phone cannot show in several columns. */
const CELL_LENGTH_MAX = 60;

/** Marks the tables of prose, and gives each cell its column's heading, for `theme/site.css`. */
function labelTables({ tokens }) {
  let table, headings, column;
  for (const [index, token] of tokens.entries()) {
    const text = () => tokens[index + 1].children.map(({ content }) => content).join("");
    if (token.type === "table_open") [table, headings] = [token, []];
    if (token.type === "th_open") headings.push(text());
    if (token.type === "tr_open") column = 0;
    if (token.type !== "td_open") continue;
    token.attrSet("data-label", headings[column++]);
    if (text().length > CELL_LENGTH_MAX) table.attrSet("class", "prose");
  }
}

const icon = `data:image/svg+xml,${encodeURIComponent(readFileSync("../../server/web/icon.svg", "utf8"))}`;

/** Ranks the users' pages above the generated reference and the internals. Runs in the browser. */
const boostDocument = (id) => /\/(?:api|internals)\//.test(id) ? 0.25 : 1;

export default {
  title: "distrilock",
  description: "A distributed lock manager that warns you before you lose a lock",
  head: [["link", { rel: "icon", href: icon }]],
  srcDir: "pages",
  outDir: "../site",
  rewrites: asIndex,
  ignoreDeadLinks: "localhostLinks",
  markdown: {
    // GitHub has no attribute syntax, and links must use its anchors.
    attrs: { disable: true },
    anchor: { slugify: (heading) => slug(heading) },
    config(markdown) {
      markdown.core.ruler.push("label_tables", labelTables);
      const { rules } = markdown.renderer;
      // VitePress's own rule drops the attributes.
      rules.table_open = (tokens, index, _options, _env, self) =>
        `<table tabindex="0"${self.renderAttrs(tokens[index])}>`;
      const { link_open: renderLink, code_inline: renderCode } = rules;
      rules.link_open = (tokens, index, options, env, self) => {
        tokens[index].attrSet("href", rewriteLink(tokens[index].attrGet("href"), env.relativePath));
        return renderLink(tokens, index, options, env, self);
      };
      // Vue would evaluate {{ … }} in inline code.
      rules.code_inline = (...args) => renderCode(...args).replace("<code", "<code v-pre");
    },
  },
  themeConfig: {
    logo: icon,
    nav: [
      { text: "TypeScript", link: "/api/typescript/" },
      { text: "HTTP", link: "/api/http/", target: "_self" },
      { text: "Changelog", link: "/CHANGELOG" },
      { text: "Source", link: repository },
    ],
    sidebar: sidebar(),
    search: { provider: "local", options: { miniSearch: { searchOptions: { boostDocument } } } },
  },
};
