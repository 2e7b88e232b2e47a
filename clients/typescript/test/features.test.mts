// One process for all of these, against one node whose revisions exceed 2^53.
import "./keys.mjs";
import "./workers.mjs";
import "./locks.mjs";
import "./workflows.mjs";
import "./calls.mjs";
import "./program.mjs";
