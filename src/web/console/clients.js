// The screen of the clients that are connected to the nodes.

import { call } from './calls.js'
import { h, longTable, time } from './elements.js'
import { page } from './page.js'
import { some } from './text.js'

const PROTOCOLS = { grpc: 'gRPC', kafka: 'Kafka', amqp: 'AMQP', http: 'HTTP' }
const COLUMNS = [['Address', 'm b'], ['Protocol'], ['User', 'b'], ['Client id', 'w m'],
  ['Node', 'n x'], ['Connected since', 'n x']]

// The text in the search field.
let wanted = ''
addEventListener('hashchange', () => { wanted = '' })

const isWanted = ({ address, protocol, user, client_id }) =>
  `${address} ${protocol} ${user} ${client_id}`.toLowerCase().includes(wanted.toLowerCase())

const row = ({ node_id, protocol, address, user, client_id, connected_ms }) => ({ cells: [
  address, PROTOCOLS[protocol] ?? protocol, user, client_id, `${node_id}`, time(connected_ms),
] })

export async function clients() {
  const { clients, silent_node_ids } = await call('ClusterService/ListClients')
  const found = clients.filter(isWanted)
  const oninput = ({ target }) => {
    wanted = target.value
    page.draw()
  }
  const label = 'Find an address, protocol, user or client id'
  return [
    h('h1', {}, 'Clients', h('small', {}, some(clients.length, 'connection'))),
    h('input', { type: 'search', placeholder: label, 'aria-label': label, oninput }),
    silent_node_ids.map(id =>
      h('div.note', {}, `Node ${id} does not answer, so the list lacks its clients.`)),
    longTable(COLUMNS, found, row, 'No client was found.', 'The field above finds the others.'),
  ]
}
