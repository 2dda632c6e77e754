// The state that all screens share.

export const page = {
  /** @type {any} The last response of DescribeCluster. */
  cluster: null,
  // The error of the last DescribeCluster, if it has failed.
  silence: '',
  // The text in the field that finds topics and groups.
  search: '',
  /** @type {any} The row that is open. */
  picked: null,
  // Draws the current screen again. `console.js` sets it.
  draw: () => {},
}

/**
 * Returns the attributes of a row that opens something, by mouse and by keyboard.
 * @type {(isOpen: boolean, open: () => void) => Record<string, unknown>}
 */
export const opens = (isOpen, open) => ({
  tabindex: 0,
  'aria-selected': `${isOpen}`,
  onclick: () => {
    open()
    page.draw()
  },
})
