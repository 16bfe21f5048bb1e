// A participant in raytx's transactions: customers pay with loyalty points. Node 26 or newer, nothing else.
// Usage: LOYALTY_SECRETS="whsec_..." node loyalty.mjs PORT LEDGER_FILE
import { createHmac, timingSafeEqual } from 'node:crypto'
import fs from 'node:fs'
import { createServer } from 'node:http'
import { dirname } from 'node:path'

const [port, path] = process.argv.slice(2)
// Several, separated by spaces, while a new secret replaces an old one
const secrets = (process.env.LOYALTY_SECRETS ?? '').split(/\s+/).filter(Boolean)
  .map((secret) => Buffer.from(secret.replace('whsec_', ''), 'base64'))
if (!port || !path || !secrets.length) throw new Error('usage: LOYALTY_SECRETS="whsec_..." node loyalty.mjs PORT LEDGER_FILE')

const points = new Map() // by customer
const steps = new Map() // by key: what was taken, or that it was undone
const balance = (customer) => points.get(customer) ?? 1000

const yes = (result) => ({ status: 200, content: { result } })
const no = (code, message) => ({ status: 409, content: { code, message } })

// Each depends on the points, the steps and the message only, so that the ledger can be replayed
const handlers = {
  'redeem.prepare'({ key, request: { customer, amount } }) {
    if (steps.has(key)) return no('UNDONE', 'the rollback came before the prepare')
    if (!Number.isSafeInteger(amount) || amount <= 0) return no('WRONG_AMOUNT', 'points are whole numbers from 1')
    const left = balance(customer) - amount
    if (left < 0) return no('TOO_FEW_POINTS', `${customer} is short by ${-left}`)
    points.set(customer, left) // taken now, so that nobody else can spend them
    steps.set(key, { customer, amount, state: 'held' })
    return yes({ left })
  },
  'redeem.commit'({ key }) {
    if (steps.get(key)?.state !== 'held') return no('NOT_HELD', 'there is no such payment')
    steps.get(key).state = 'spent'
    return yes()
  },
  'redeem.rollback'({ key }) {
    const step = steps.get(key)
    if (step?.state === 'held') points.set(step.customer, balance(step.customer) + step.amount)
    steps.set(key, { state: 'undone' }) // remembered also if nothing was taken: the prepare may still come
    return yes()
  },
}

// The ledger has every message that was handled, a line each, in order
const answers = new Map() // by idempotency key
const handle = (id, message) => answers.set(id, handlers[message.type](message)).get(id)
const ledger = fs.openSync(path, 'a+')
const saved = fs.readFileSync(path)
const end = saved.lastIndexOf('\n') + 1
fs.ftruncateSync(ledger, end) // half a line was never answered
for (const line of saved.toString('utf8', 0, end).split('\n').slice(0, -1)) handle(...JSON.parse(line))
fs.fsyncSync(fs.openSync(dirname(path))) // the name of a new file too

function answer(id, message) {
  if (answers.has(id)) return answers.get(id)
  const found = handle(id, message)
  // An answer must survive a loss of power. If this fails, the process ends, and the next one reads what is there
  fs.appendFileSync(ledger, JSON.stringify([id, message]) + '\n')
  fs.fsyncSync(ledger)
  return found
}

function isSigned(headers, body) {
  const { 'idempotency-key': id, 'webhook-timestamp': time, 'webhook-signature': signatures = '' } = headers
  const isRecent = Math.abs(Date.now() / 1000 - Number(time)) < 300
  return isRecent && secrets.some((secret) => {
    const wanted = Buffer.from('v1,' + createHmac('sha256', secret).update(`${id}.${time}.`).update(body).digest('base64'))
    return signatures.split(' ').map((one) => Buffer.from(one))
      .some((given) => given.length === wanted.length && timingSafeEqual(given, wanted))
  })
}

const server = createServer(async (request, response) => {
  const send = (status, content) => response.writeHead(status, { 'Content-Type': 'application/json' }).end(JSON.stringify(content))
  let body = Buffer.alloc(0)
  try {
    for await (const part of request) {
      body = Buffer.concat([body, part])
      if (body.length > 2 ** 24) return send(413, { message: 'the request is too long' })
    }
  } catch {
    return // the connection broke off
  }
  if (!isSigned(request.headers, body)) return send(401, { message: 'the signature is missing, wrong or old' })
  const message = JSON.parse(body)
  if (!Object.hasOwn(handlers, message.type)) return send(404, { message: `there is no ${message.type}` })
  const { status, content } = answer(request.headers['idempotency-key'], message)
  send(status, { key: message.key, ...content })
})
server.listen(Number(port), '127.0.0.1', () => console.log(`http://127.0.0.1:${server.address().port}`))
