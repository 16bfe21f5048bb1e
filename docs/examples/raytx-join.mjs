// Lets a Node app that uses node-postgres take part in raytx's flows. Node 26 or newer.
// Usage: http.createServer(join(app, pool, process.env.RAYTX_SECRET)).listen(8000)
// `app` is any request handler, such as an Express app, and `pool` is the app's pg.Pool.
import { AsyncLocalStorage } from 'node:async_hooks'
import { createHmac, timingSafeEqual } from 'node:crypto'
import http from 'node:http'
import { duplexPair } from 'node:stream'

const BYTES_MAX = 4 << 20, DURATION_MS_MAX = 60_000
const CONFLICTS = ['55P03', '40001', '40P01'], TAKEN = ['23505', '42710', '53200']
const TRANSACTION_CONTROL = /^\s*(begin|start|commit|end|rollback|abort|prepare\s+transaction)\b(?!\s+to\b)/i
// A COMMIT evaluates this cursor and therefore fails, wherever it is hidden in the app's SQL
const GUARD = "DECLARE raytx_guard CURSOR WITH HOLD FOR SELECT current_setting('raytx forbids COMMIT here')"
const PLAIN_ONLY = 'send only a plain BEGIN, COMMIT or ROLLBACK'
// An unfinished transaction is always refused, join() surrounds the whole app, and all queries use the one pool.
// No transaction stays open, so `unused_database` cannot occur.
const KNOWS = ['dropped_write', 'skipped_middleware', 'stale_read', 'write_in_get', 'unused_database', 'missed_work', 'redirects_succeed']
// The rows that the session has written lately, in the tables whose writes its transaction has not rolled back
const WRITES = `SELECT relname, n_tup_ins + n_tup_upd + n_tup_del AS count, relid IN (SELECT relation FROM pg_locks
  WHERE pid = pg_backend_pid() AND mode = 'RowExclusiveLock') AS kept FROM pg_stat_xact_user_tables
  WHERE schemaname !~ '^pg_temp' AND n_tup_ins + n_tup_upd + n_tup_del > 0`
const DEFERRED = `SELECT string_agg(format('%s.%I', connamespace::regnamespace, conname), ',') AS names FROM pg_constraint
  WHERE contype = 't' AND condeferred AND has_schema_privilege(connamespace, 'USAGE')`
const current = new AsyncLocalStorage()

class Refusal extends Error {}

export function join(app, pool, secret) {
  const keys = (secret ?? '').split(/\s+/).filter(Boolean).map((one) => Buffer.from(one.replace('whsec_', ''), 'base64'))
  if (!keys.length || keys.some((key) => key.length < 24)) throw new Error('the secret must be whsec_ and 24 or more bytes in base64')
  const connect = pool.connect.bind(pool), query = pool.query.bind(pool)
  pool.query = (...args) => current.getStore()?.connection().query(...args) ?? query(...args)
  // The pool's own `query` calls `connect` with a callback, outside any envelope
  pool.connect = (...args) => (current.getStore() ? Promise.resolve(current.getStore().connection()) : connect(...args))

  return async (request, response) => {
    if (request.url !== '/_raytx/v1') return app(request, response)
    const reject = (status) => response.writeHead(status, { 'raytx-version': 1 }).end()
    const body = await read(request).catch(() => null)
    if (!body) return reject(413)
    if (!isSigned(keys, request.headers, body)) return reject(401)
    let envelope, db, answer
    try { envelope = JSON.parse(body) } catch { return reject(400) }
    if (!Number.isSafeInteger(envelope?.claim) || !Array.isArray(envelope.requests)) return reject(400)
    const ignore = () => {} // without a listener, a lost connection would end the process
    try {
      db = (await connect()).on('error', ignore)
      answer = await run(app, db, envelope, request.headers.host)
    } catch (error) {
      const outcome = error instanceof Refusal ? 'refused' : CONFLICTS.includes(error.code) ? 'conflict' : 'error'
      answer = { outcome, message: error.message, sqlstate: error.code ?? '' }
    }
    const isBroken = answer.outcome !== 'prepared' && await db?.query('ROLLBACK').then(() => false, () => true)
    if (!isBroken) db?.off('error', ignore)
    db?.release(isBroken)
    response.writeHead(200, { 'raytx-version': 1, 'raytx-claim': envelope.claim, 'content-type': 'application/json' })
    response.end(JSON.stringify({ message: '', sqlstate: '', responses: [], knows: KNOWS, ...answer }))
  }
}

async function run(app, db, { claim, session, lock_timeout_ms, timeout_ms, prepare, requests, redirects_succeed, refuses }, host) {
  const duration = Math.min(timeout_ms, DURATION_MS_MAX), signal = AbortSignal.timeout(duration)
  await db.query(`BEGIN; ${GUARD}`)
  const { rows } = await db.query(
    `SELECT pg_try_advisory_xact_lock_shared($1::bigint) AS free, set_config('application_name', $2, true),
      set_config('lock_timeout', $3, true), set_config('statement_timeout', $4, true),
      set_config('idle_in_transaction_session_timeout', $4, true)`, [claim, session, lock_timeout_ms, duration])
  if (rows[0].free) return { outcome: 'unclaimed', message: 'raytx is not waiting for this request, or uses another database' }

  const loan = new Loan(db), responses = []
  const before = !prepare && refuses?.includes('write_in_get') && (await db.query(WRITES)).rows
  try {
    for (const request of requests) {
      if (responses.length) await fireDeferredTriggers(db)
      const response = await dispatch((...args) => current.run(loan, app, ...args), resolved(request, responses), host, signal)
      if (loan.failure) throw loan.failure
      responses.push(response)
      if (response.status < 300 || (redirects_succeed && [302, 303].includes(response.status))) continue
      const written = await db.query('SELECT FROM txid_current_if_assigned() id WHERE id IS NOT NULL').catch(() => null)
      return { outcome: 'rolled_back', responses, has_written: Boolean(prepare && written?.rowCount) }
    }
  } finally { loan.isOver = true }
  if (before) await refuseWrites(db, before)
  if (!prepare) return { outcome: 'rolled_back', responses }
  if (requests.length && !loan.isUsed) throw new Refusal('the request never used the pool that was given to join()')
  if (loan.owner) throw new Refusal('the app responded before it ended its transaction')

  await db.query('CLOSE raytx_guard; SET CONSTRAINTS ALL IMMEDIATE')
  await db.query("SELECT set_config('role', $1, true)", [prepare.role])
  try {
    await db.query(`INSERT INTO ${db.escapeIdentifier(prepare.schema)}.raytx_receipts VALUES ($1, $2, $3, $4, $5, '')`, prepare.receipt)
    signal.throwIfAborted()
    await db.query(`PREPARE TRANSACTION ${db.escapeLiteral(prepare.name)}`)
  } catch (error) {
    if (TAKEN.includes(error.code)) return { outcome: 'conflict', message: error.message }
    throw error
  }
  return { outcome: 'prepared', responses }
}

// A request must see the work of the earlier ones, as it would after their commits.
async function fireDeferredTriggers(db) {
  const { names } = (await db.query(DEFERRED)).rows[0]
  if (names) await db.query(`SET CONSTRAINTS ${names} IMMEDIATE; SET CONSTRAINTS ${names} DEFERRED`)
}

async function refuseWrites(db, before) {
  // A transaction that has failed keeps no writes
  const { rows } = await db.query(WRITES).catch(() => ({ rows: [] }))
  const isOld = (now) => before.some((one) => one.relname === now.relname && one.count === now.count)
  const written = rows.find((now) => now.kept && !isOld(now))
  if (written) throw new Refusal(`a GET has written to ${written.relname}: use a POST, or allow write_in_get`)
}

// Lends the envelope's connection to the app, whose own transactions become savepoints.
class Loan {
  constructor(db) { this.db = db }

  connection() {
    const connection = { release() {}, query: (...args) => this.query(connection, ...args) }
    return connection
  }

  async query(connection, statement, values, callback) {
    if (this.isOver) throw new Error("the request's transaction has ended")
    if (this.failure) throw this.failure
    this.isUsed = true
    try {
      if (typeof (callback ?? values) === 'function') throw new Refusal('use promises instead of callbacks')
      if (this.owner && this.owner !== connection) throw new Refusal('use one connection until its transaction ends')
      const result = await this.db.query(this.translated(connection, statement), values)
      if ([result].flat().some((one) => one.command === 'ROLLBACK') && await this.hasEnded()) throw new Refusal(PLAIN_ONLY)
      return result
    } catch (error) {
      if (error.message?.includes('raytx forbids COMMIT')) this.failure ??= new Refusal(PLAIN_ONLY)
      if (error instanceof Refusal || CONFLICTS.includes(error.code)) this.failure ??= error
      throw error
    }
  }

  async hasEnded() {
    return !(await this.db.query("SELECT FROM pg_cursors WHERE name = 'raytx_guard'")).rowCount
  }

  translated(connection, statement) {
    const text = statement.text ?? statement
    if (!TRANSACTION_CONTROL.test(text)) return statement
    const own = { BEGIN: 'SAVEPOINT app', COMMIT: 'RELEASE app', ROLLBACK: 'ROLLBACK TO app; RELEASE app' }
    const word = text.replace(/[\s;]+$/, '').trim().toUpperCase()
    if (!own[word]) throw new Refusal(PLAIN_ONLY)
    this.owner = word === 'BEGIN' ? connection : null
    return own[word]
  }
}

// Copies fields of earlier responses into the path and the JSON body.
function resolved({ method, target, headers, body, references }, responses) {
  body = Buffer.from(body, 'base64')
  for (const { response, field, segment, json } of references ?? []) {
    const value = at(decoded(Buffer.from(responses[response].body, 'base64')), field)
    if (typeof value === 'number' && Math.abs(value) > Number.MAX_SAFE_INTEGER) throw new Refusal(`${field} is too large a number`)
    if (segment == null) {
      const root = [decoded(body)], place = [0, ...json]
      at(root, place.slice(0, -1))[place.at(-1)] = value
      body = Buffer.from(JSON.stringify(root[0]))
    } else {
      const isSegment = Number.isInteger(value) || (typeof value === 'string' && !/^\.{0,2}$|\//.test(value))
      if (!isSegment) throw new Refusal(`${field} is not one path segment`)
      target = target.replace(/^[^?]*/, (path) => path.split('/').with(segment + 1, encodeURIComponent(value)).join('/'))
    }
  }
  return { method, target, headers, body }
}

function at(document, place) {
  return place.reduce((part, key) => {
    if (typeof part !== 'object' || !part || !Object.hasOwn(part, key)) throw new Refusal(`there is no field ${place}`)
    return part[key]
  }, document)
}

function decoded(body) {
  try { return JSON.parse(body) } catch { throw new Refusal('a reference needs JSON') }
}

// Runs one request through the app, over a pair of streams in memory.
async function dispatch(handler, { method, target, headers, body }, host, signal) {
  const [near, far] = duplexPair()
  const own = { host, ...Object.fromEntries(headers.map(([name, value]) => [name.toLowerCase(), value])), 'content-length': body.length }
  delete own['accept-encoding']
  http.createServer(handler).emit('connection', far)
  try {
    const response = await new Promise((resolve, reject) => http
      .request({ method, path: target, headers: own, signal, createConnection: () => near }, resolve).on('error', reject).end(body))
    const pairs = Object.entries(response.headersDistinct).flatMap(([name, values]) => values.map((value) => [name, value]))
    return { status: response.statusCode, headers: pairs, body: (await read(response)).toString('base64') }
  } finally { far.destroy() }
}

async function read(stream) {
  const parts = []
  let size = 0
  for await (const part of stream) {
    if ((size += part.length) > BYTES_MAX) throw new Refusal(`a body is larger than ${BYTES_MAX} bytes`)
    parts.push(part)
  }
  return Buffer.concat(parts)
}

function isSigned(keys, headers, body) {
  const given = (headers['webhook-signature'] ?? '').split(' ').map((one) => Buffer.from(one))
  return keys.some((key) => {
    const digest = createHmac('sha256', key).update(`${headers['webhook-id']}.${headers['webhook-timestamp']}.`).update(body)
    const valid = Buffer.from(`v1,${digest.digest('base64')}`)
    return given.some((one) => one.length === valid.length && timingSafeEqual(one, valid))
  })
}
