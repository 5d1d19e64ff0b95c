// The write loops that run.py describes. Like a web server, they do not wait for a reply before the next request.
export function run(push) {
  for (const key of process.env.KEYS.split(" ")) {
    let next = 0;
    setInterval(() => {
      const number = String(next++);
      push(key, number).then(
        () => console.log(`ok ${key} ${number}`),
        error => console.log(`err ${key} ${number} ${error.constructor.name}: ${error.message}`));
    }, 100);
  }
}
