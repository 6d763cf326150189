// The data and the clients of the cluster in the pictures.

let token;

const ask = async (method, body, store = 'default') => {
  const headers = { 'conclave-store': store };
  if (token && store === 'default') headers.Authorization = token;
  const answer = await fetch(`/v3/${method}`, {
    method: 'POST',
    headers,
    body: JSON.stringify(body),
  });
  return answer.json();
};
const put = (key, value, more, store) =>
  ask('kv/put', { key: btoa(key), value: btoa(value), ...more }, store);

/** Values of the key `config/checkout`, the oldest first. */
const CHECKOUT = [
  { currency: 'EUR', retries: 3, timeout_ms: 800, payment: ['card', 'transfer'] },
  { currency: 'EUR', retries: 3, timeout_ms: 1200, payment: ['card', 'transfer'] },
  { currency: 'EUR', retries: 5, timeout_ms: 1500, payment: ['card', 'transfer', 'wallet'] },
];

const lease = async (seconds) => (await ask('lease/grant', { TTL: String(seconds) })).ID;

/** Writes the data, and lets clients wait for locks. */
async function write() {
  ({ token } = await ask('auth/authenticate', { name: 'root', password: 'root' }));
  for (const name of ['catalogue', 'mail', 'search', 'shipping']) {
    await put(`config/${name}`, JSON.stringify({ enabled: true, replicas: name.length }));
  }
  for (let number = 0; number < 40; number += 1) {
    await put(`orders/2031-04-${String(number).padStart(4, '0')}`, 'paid');
  }
  for (const value of CHECKOUT) await put('config/checkout', JSON.stringify(value));
  for (const name of ['billing/run', 'reports/daily']) {
    await ask('lock/lock', { name: btoa(name), lease: await lease(600) });
  }
  for (let waiting = 0; waiting < 2; waiting += 1) {
    // This call has no answer as long as the owner keeps the lock.
    void ask('lock/lock', { name: btoa('billing/run'), lease: await lease(600) });
  }
  const campaign = { name: btoa('scheduler'), value: btoa('scheduler-2.zone-a') };
  await ask('election/campaign', { ...campaign, lease: await lease(600) });
}

/** Sends requests until the page is closed. Their number rises and falls. */
function work() {
  let step = 0;
  const next = () => {
    step += 1;
    const load = 3 + 2 * Math.sin(step / 60) + Math.sin(step / 17);
    const order = `orders/2031-04-${String(step % 40).padStart(4, '0')}`;
    for (let number = 0; number < load; number += 1) void ask('kv/range', { key: btoa(order) });
    if (step % 2) void put(order, 'shipped');
    if (step % 5 === 0) void put(`cart/${step % 30}`, 'open', {}, 'sessions');
    setTimeout(next, 50);
  };
  next();
}
