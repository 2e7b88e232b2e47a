// Directed graphs and their layered layout, from left to right (Sugiyama's method). A graph is
// {nodes: [{id}], edges: [{source, target}]}. The layout depends only on its structure and on the
// widths of its nodes, so it stays in place while numbers change.

export const BOX_HEIGHT = 60;
const LANE_HEIGHT = 2; // of an edge that passes through a column
const COLUMN_GAP = 48;
const ROW_GAP = 12;
const SWEEPS = 6;

/** Return the part of a graph that leads to one of `ids`, or follows from one. */
export function flowThrough(graph, ids) {
  const causes = reachable(graph.edges.map(reversed), ids);
  return subgraph(graph, new Set([...causes, ...reachable(graph.edges, ids)]));
}

/** Split a graph into its connected parts, largest first. */
export function connectedParts(graph) {
  const edges = [...graph.edges, ...graph.edges.map(reversed)];
  const parts = [];
  for (const { id } of graph.nodes) {
    if (!parts.some((part) => part.has(id))) parts.push(reachable(edges, [id]));
  }
  return parts.sort((a, b) => b.size - a.size).map((ids) => subgraph(graph, ids));
}

const reversed = ({ source, target }) => ({ source: target, target: source });

function reachable(edges, ids) {
  const outgoing = Map.groupBy(edges, (edge) => edge.source);
  const found = new Set(ids);
  for (const id of found) outgoing.get(id)?.forEach((edge) => found.add(edge.target));
  return found;
}

const subgraph = ({ nodes, edges }, ids) => ({
  nodes: nodes.filter((node) => ids.has(node.id)),
  edges: edges.filter((edge) => ids.has(edge.source) && ids.has(edge.target)),
});

/**
 * Lay out a connected graph. Return its size, the `boxes` {node, x, y, width}, where y is the
 * middle, and the `routes` {edge, cells}, with one cell in each column from source to target.
 */
export function layOut(graph, widthOf) {
  const columnOf = assignColumns(graph);
  const columns = [];
  const addCell = (column, node) => {
    const cell = { node, column, height: node ? BOX_HEIGHT : LANE_HEIGHT, y: 0, neighbours: [] };
    (columns[column] ??= []).push(cell);
    return cell;
  };
  const boxes = new Map(graph.nodes.map((node) => [node.id, addCell(columnOf.get(node.id), node)]));
  const routes = graph.edges.map((edge) => {
    const cells = [boxes.get(edge.source)];
    const target = boxes.get(edge.target);
    while (cells.at(-1) !== target) {
      const last = cells.at(-1);
      const column = last.column + Math.sign(target.column - last.column);
      const next = column === target.column ? target : addCell(column, null);
      last.neighbours.push(next);
      next.neighbours.push(last);
      cells.push(next);
    }
    return { edge, cells };
  });
  const width = placeColumns(columns, widthOf);
  return { width, height: placeRows(columns), boxes: [...boxes.values()], routes };
}

/** Put each node to the right of its causes. Only an edge that closes a cycle points left. */
function assignColumns({ nodes, edges }) {
  const outgoing = Map.groupBy(edges, (edge) => edge.source);
  const targetsOf = (id) => (outgoing.get(id) ?? []).map((edge) => edge.target);
  const targets = new Set(edges.map((edge) => edge.target));
  const ids = nodes.map((node) => node.id);
  const roots = ids.filter((id) => !targets.has(id));
  const columnOf = new Map();
  const order = []; // topological
  const visit = (id) => {
    if (columnOf.has(id)) return;
    columnOf.set(id, 0);
    targetsOf(id).forEach(visit);
    order.unshift(id);
  };
  [...roots, ...ids].forEach(visit);
  for (const [index, id] of order.entries()) {
    for (const target of targetsOf(id).filter((other) => order.indexOf(other) > index))
      columnOf.set(target, Math.max(columnOf.get(target), columnOf.get(id) + 1));
  }
  for (const id of roots.filter((root) => outgoing.has(root)))
    columnOf.set(id, Math.min(...targetsOf(id).map((target) => columnOf.get(target))) - 1);
  return columnOf;
}

/** Set `x` and `width` of each cell, and return the total width. */
function placeColumns(columns, widthOf) {
  let x = 0;
  for (const cells of columns) {
    const width = Math.max(...cells.map(({ node }) => (node ? widthOf(node) : 0)));
    for (const cell of cells) Object.assign(cell, { x, width });
    x += width + COLUMN_GAP;
  }
  return x - COLUMN_GAP;
}

/** Set `y` of each cell near that of its neighbours, and return the total height. */
function placeRows(columns) {
  const align = (cells, side) => {
    for (const cell of cells) {
      const neighbours = cell.neighbours.filter((other) => other.column === cell.column + side);
      if (neighbours.length) cell.y = mean(neighbours.map((other) => other.y));
    }
    separate(cells.sort((a, b) => a.y - b.y));
  };
  for (let sweep = 0; sweep < SWEEPS; sweep++) {
    for (const cells of columns.toReversed()) align(cells, 1);
    for (const cells of columns) align(cells, -1);
  }
  const cells = columns.flat();
  const top = Math.min(...cells.map(({ y, height }) => y - height / 2));
  for (const cell of cells) cell.y = Math.round(cell.y - top);
  return Math.max(...cells.map(({ y, height }) => y + height / 2));
}

/** Move sorted cells apart, to the mean of pushing them all down and pushing them all up. */
function separate(cells) {
  const distance = (index) => (cells[index - 1].height + cells[index].height) / 2 + ROW_GAP;
  const down = cells.map((cell) => cell.y);
  const up = [...down];
  for (let index = 1; index < cells.length; index++)
    down[index] = Math.max(down[index], down[index - 1] + distance(index));
  for (let index = cells.length - 1; index > 0; index--)
    up[index - 1] = Math.min(up[index - 1], up[index] - distance(index));
  for (const [index, cell] of cells.entries()) cell.y = (down[index] + up[index]) / 2;
}

const mean = (values) => values.reduce((sum, value) => sum + value, 0) / values.length;
