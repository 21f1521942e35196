import { createRequire } from "node:module";

const { configs } = createRequire(new URL("../../../target/web/", import.meta.url))("@eslint/js");

export default [
  configs.recommended,
  {
    rules: {
      // TypeScript checks names, and knows the globals.
      "no-undef": "off",
      eqeqeq: "error",
      "prefer-const": "error",
      "max-lines-per-function": ["error", 70],
    },
  },
];
