// Signing in and out. The browser keeps the token, which is empty for other logins.

import { h } from './elements.js'
import { parseToken, reportAt } from './input.js'

export const isSignedIn = () => localStorage.token !== undefined

/** @param {string} [refusal] The reason why the node has refused the previous login. */
export function signIn(refusal) {
  /** @param {any} event */
  const onsubmit = event => {
    event.preventDefault()
    const field = event.target.elements.token
    reportAt(field, () => {
      localStorage.token = parseToken(field.value)
      // The reload discards all that the page has read as another user.
      location.reload()
    })
  }
  return h('form', { onsubmit }, h('h1', {}, 'Sign in'),
    h('label', {}, 'Your token',
      h('input', { name: 'token', type: 'password', autocomplete: 'current-password' })),
    h('p.bad', { role: 'alert' }, refusal),
    h('p.dim', {}, 'Use a token of quipu user create, or of your OpenID Connect issuer. ' +
      'Leave the field empty if you log in with a client certificate, ' +
      'or through a proxy that adds your token.'),
    h('button.go', {}, 'Sign in'))
}

export function signOut() {
  localStorage.removeItem('token')
  location.reload()
}

// Signing in or out applies to all tabs.
addEventListener('storage', ({ key }) => key === 'token' && location.reload())
