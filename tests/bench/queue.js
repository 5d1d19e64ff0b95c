// The application of queue.rs: for each number that it reads it adds so many jobs to a queue of BullMQ, works
// them off, and writes a line. It ends with its input.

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

let open = 0;
worker.on('completed', () => --open === 0 && console.log('worked'));
const fail = (error) => {
  console.error(error);
  process.exit(1);
};
worker.on('error', fail);
worker.on('failed', (_, error) => fail(error));
lines.on('line', (count) => {
  open = Number(count);
  queue.addBulk(Array.from({ length: open }, (_, n) => job(n)));
});
lines.on('close', () => process.exit(0));
