// What surrounds each screen: the header, the navigation, and the keys.

import { may, user } from './access.js'
import { address, placeOf } from './address.js'
import { button, h } from './elements.js'
import { reportAt } from './input.js'
import { isSignedIn, signOut } from './login.js'
import { page } from './page.js'
import { capitalized, count } from './text.js'
import { verdict } from './verdict.js'

// The screens of each link in the navigation.
const SECTIONS = {
  cluster: ['cluster'],
  topics: ['topics', 'topic', 'trace'],
  groups: ['groups', 'group'],
  queues: ['queues', 'queue'],
  exchanges: ['exchanges', 'exchange'],
  clients: ['clients'],
  standby: ['standby'],
  links: ['links'],
  users: ['users'],
}
/** @type {Record<string, import('./access.js').Permission>} The permissions for whole screens. */
export const REQUIRED = { clients: 'admin', standby: 'monitor', links: 'monitor' }
const VERDICTS = { ok: 'healthy', bad: 'needs attention', unknown: 'state unknown' }

export const header = () => h('header', {},
  h('svg', { viewBox: '0 0 16 16', 'aria-hidden': 'true' },
    h('path', { d: 'M1 3c4 2 10 2 14 0M4 4.5V14M8 5v7M12 4.5V13' })),
  h('b', {}, 'Quipu'), h('code.x', {}, location.host),
  h('form', { onsubmit: jump }, h('input', {
    type: 'search',
    placeholder: 'Find a name, or orders/0@500',
    'aria-label': 'Find a name, or go to a record',
    oninput: find,
  })),
  page.cluster && user.name && h('span.user.x', { title: 'Your user' }, user.name),
  isSignedIn() && button('Sign out', signOut))

/** @param {string} screen */
export const navigation = screen => h('nav', {}, Object.entries(SECTIONS)
  .filter(([name]) => !REQUIRED[name] || may(REQUIRED[name]))
  .map(([name, screens]) => h('a',
    { href: `#${name}`, 'aria-current': screens.includes(screen) && 'page' },
    capitalized(name), badge(name))))

/** @param {string} section */
function badge(section) {
  if (section === 'cluster') {
    const { kind } = verdict()
    const title = VERDICTS[kind]
    return h(`small.${kind}`, { role: 'img', title }, kind === 'unknown' ? '○' : '●')
  }
  const topics = page.cluster?.topic_count
  // The cluster also counts the topics that the user does not see.
  return h('small.x', {}, section === 'topics' && topics > 0 && may('monitor') && count(topics))
}

/** @param {any} event */
function find({ target }) {
  page.search = target.value
  const lists = ['topics', 'groups', 'queues', 'exchanges']
  if (lists.includes(address().screen)) page.draw()
  else location.hash = 'topics'
}

/**
 * Goes to the record that the search field names.
 * @param {any} event
 */
function jump(event) {
  event.preventDefault()
  reportAt(event.target.elements[0], () => {
    const place = placeOf(page.search)
    if (!place) return
    page.search = ''
    event.target.reset()
    location.hash = place
  })
}

addEventListener('keydown', (/** @type {any} */ event) => {
  if (event.target.matches('input, select, textarea') ||
    event.ctrlKey || event.metaKey || event.altKey) return
  if (event.key === 'Enter') return event.target.closest('tr[tabindex]')?.click()
  const rows = [...document.querySelectorAll('main tbody [tabindex], main tbody td:first-child a')]
  const at = rows.indexOf(event.target)
  const search = document.querySelector('main input[type=search]') ??
    document.querySelector('header input')
  const next = new Map([['j', rows[at + 1]], ['k', rows[at - 1]], ['/', search]]).get(event.key)
  if (next instanceof HTMLElement) {
    event.preventDefault()
    next.focus()
  }
})
