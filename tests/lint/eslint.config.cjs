// CommonJS, because only `require` finds the packages in NODE_PATH.

const js = require('@eslint/js')
const { defineConfig } = require('eslint/config')
const globals = require('globals')
const typescript = require('typescript-eslint')

module.exports = defineConfig(
  js.configs.recommended,
  {
    files: ['**/*.{cts,mts,ts}'],
    extends: [typescript.configs.recommended],
    // `using` and `for await` need a variable, even if nothing reads it.
    rules: { '@typescript-eslint/no-unused-vars': ['error', { varsIgnorePattern: '^_' }] },
  },
  { files: ['src/web/**'], languageOptions: { globals: globals.browser } },
  { ignores: ['src/web/**'], languageOptions: { globals: globals.node } },
  // These tests pass functions to the browser.
  {
    files: ['tests/system/{console,pages}/**'],
    languageOptions: { globals: globals.browser },
  },
)
