// The app of test_web_checks.py, on Express. It prints its port.
import http from 'node:http'
import { createRequire } from 'node:module'
import { join } from '../../docs/examples/raytx-join.mjs'

const require = createRequire(import.meta.url), express = require('express'), pg = require('pg')
const pool = new pg.Pool(), app = express().use(express.json())

app.post('/notes', async (request, response) => {
  const db = await pool.connect()
  await db.query('BEGIN')
  await db.query("INSERT INTO notes (text) VALUES ('undone')")
  await db.query('ROLLBACK')
  db.release()
  const { rows } = await pool.query('INSERT INTO notes (text) VALUES ($1) RETURNING id', [request.body.text])
  response.status(201).json(rows[0])
})
app.post('/notes/:id/replies', async (request, response) => {
  await pool.query('INSERT INTO notes (text) VALUES ($1)', [`to ${request.params.id} and ${request.body.note}`])
  response.json({})
})
app.post('/statements', async (request, response) => {
  for (const statement of request.body) await pool.query(statement).catch(() => {})
  response.json({})
})

const server = http.createServer(join(app, pool, process.env.RAYTX_SECRET))
server.listen(0, '127.0.0.1', () => console.log(server.address().port))
