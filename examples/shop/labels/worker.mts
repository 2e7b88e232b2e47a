// Print shipping labels. The returned event is published with the job's completion, exactly once.
import { Client, publish } from "tremula-client";

const client = new Client();
await client.work("labels", {
  print: async (job) => {
    const { order } = job.json<{ order: number }>();
    const label = `PARCEL-${order}`;
    console.log(`printed ${label}`);
    return publish("labels.printed", { order, label }, { key: String(order) });
  },
});
await client.close();
