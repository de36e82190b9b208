// A minimal virtual DOM. Only differences are applied, so focus, selection and scroll position survive live updates.
// Strings become text nodes and attributes, never markup.

const SVG = 'http://www.w3.org/2000/svg';
const PROPERTIES = new Set(['value', 'checked', 'selected', 'disabled', 'indeterminate']);

// h('td.number', {title}, 'text', other elements ...); null and false are skipped. `key` identifies rows that move.
export function h(name, props, ...kids) {
  const [tag, ...classes] = name.split('.');
  const all = { ...props };
  if (classes.length) all.class = [...classes, all.class].filter(Boolean).join(' ');
  return { tag, props: all, kids: flat(kids) };
}

const flat = (kids) => kids.flat(Infinity).filter((kid) => kid !== null && kid !== undefined && typeof kid !== 'boolean');

// Control and bidirectional characters are shown as escape sequences: they could hide or reorder the text around them.
const INVISIBLE = /[\x00-\x08\x0b\x0c\x0e-\x1f\x7f-\x9f\u061c\u200b\u200e\u200f\u2028-\u202e\u2060\u2066-\u2069\ufeff]/g;
const visible = (text) => String(text).replace(INVISIBLE, (each) => `\\u${each.charCodeAt(0).toString(16).padStart(4, '0')}`);

// Update an element's children to match the description.
export function draw(parent, ...kids) {
  const keyed = new Map();
  const wanted = new Set(flat(kids).map((kid) => kid.props?.key));
  for (const node of [...parent.childNodes].filter((each) => each.key !== undefined)) {
    if (wanted.has(node.key)) keyed.set(node.key, node);
    else node.remove(); // remove it first, or its later siblings would be moved and lose focus
  }
  let at = parent.firstChild;
  for (const kid of flat(kids)) {
    if (typeof kid !== 'object') {
      const text = visible(kid);
      if (at?.nodeType === Node.TEXT_NODE) {
        if (at.data !== text) at.data = text;
        at = at.nextSibling;
      } else parent.insertBefore(document.createTextNode(text), at);
      continue;
    }
    const key = kid.props.key;
    let node = key === undefined ? at : keyed.get(key);
    if (node?.localName !== kid.tag || node.key !== key) node = make(kid, parent);
    if (node === at) at = at.nextSibling;
    else parent.insertBefore(node, at);
    updateProps(node, kid.props);
    if (!kid.props.own) draw(node, kid.kids);
  }
  while (at) {
    const next = at.nextSibling;
    at.remove();
    at = next;
  }
}

function make(kid, parent) {
  const inside = parent.namespaceURI === SVG;
  const node = kid.tag === 'svg' || inside ? document.createElementNS(SVG, kid.tag) : document.createElement(kid.tag);
  node.key = kid.props.key;
  return node;
}

function updateProps(node, props) {
  const before = node.appliedProps ?? {};
  for (const name of Object.keys(before)) if (!(name in props)) put(node, name, null);
  for (const [name, value] of Object.entries(props)) {
    if (name === 'style') Object.entries(value).forEach(([key, each]) => node.style.setProperty(key, each));
    else if (value !== before[name]) put(node, name, value);
  }
  node.appliedProps = props;
}

function put(node, name, value) {
  if (name === 'key' || name === 'own' || name === 'style') return;
  if (name.startsWith('on')) node[name] = value;
  else if (PROPERTIES.has(name)) node[name] = value ?? (name === 'value' ? '' : false);
  else if (value === null || value === undefined || value === false) node.removeAttribute(name);
  else node.setAttribute(name, value === true ? '' : name === 'title' ? visible(value) : value);
}
