// The Node.js side of the BullMQ benchmark in queue.rs. For each number on stdin, it adds that many jobs to a
// queue, processes them and prints "done". It exits when stdin is closed.

const { Queue, Worker } = require('bullmq');
const lines = require('node:readline').createInterface({ input: process.stdin });

const connection = { host: '127.0.0.1', port: Number(process.argv[2]) };
const queue = new Queue('mail', { connection });
const worker = new Worker('mail', async (job) => ({ sent: job.data.to }), { connection, concurrency: 50 });
const job = (n) => ({
  name: 'welcome',
  data: { to: `user${n}@example.com`, subject: 'Welcome', locale: 'en' },
  opts: { removeOnComplete: 1000 },
});

let pending = 0;
worker.on('completed', () => --pending === 0 && console.log('done'));
const fail = (error) => {
  console.error(error);
  process.exit(1);
};
worker.on('error', fail);
worker.on('failed', (_, error) => fail(error));
lines.on('line', (count) => {
  pending = Number(count);
  queue.addBulk(Array.from({ length: pending }, (_, n) => job(n)));
});
lines.on('close', () => process.exit(0));
