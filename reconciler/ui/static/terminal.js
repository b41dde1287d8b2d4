// A terminal emulator for the capabilities in terminfo's `xterm` entry. Loaded only on pages that offer a shell.
"use strict";

const MAX_SCROLLBACK_LINES = 1000;
const WIDE = /[\u1100-\u115f\u2e80-\ua4cf\uac00-\ud7a3\uf900-\ufaff\ufe30-\ufe6f\uff00-\uff60\uffe0-\uffe6]|\p{Emoji_Presentation}/u;
const LINE_DRAWING = [..."◆▒␉␌␍␊°±␤␋┘┐┌└┼⎺⎻─⎼⎽├┤┴┬│≤≥π≠£·"]; // replaces ` to ~ in line-drawing mode
const TOKEN = /\x1b\[([<=>?]?)([\d;:]*)[ -/]*([@-~])|\x1b\][^\x07\x1b]*(?:\x07|\x1b\\)|\x1b[PX^_][^\x1b]*\x1b\\|\x1b([()*+#])(.)|\x1b([^[\]PX^_()*+#])|[\x00-\x1a\x1c-\x1f\x7f]|[^\x00-\x1f\x7f]+/suy;
const KEYS = { ArrowUp: "A", ArrowDown: "B", ArrowRight: "C", ArrowLeft: "D", Home: "H", End: "F", F1: "P", F2: "Q", F3: "R", F4: "S" };
const TILDE_KEYS = { Insert: 2, Delete: 3, PageUp: 5, PageDown: 6, F5: 15, F6: 17, F7: 18, F8: 19, F9: 20, F10: 21, F11: 23, F12: 24 };
const CONTROL_KEYS = { Enter: "\r", Tab: "\t", Backspace: "\x7f", Escape: "\x1b" };
const FOREGROUND_ON_COLOUR = { "var(--t0)": "#111", "var(--t7)": "#fff", "var(--t15)": "#fff" };
const DEFAULT_FOREGROUND = { "var(--t0)": "#fff", "var(--t8)": "#fff", "var(--t7)": "#111", "var(--t15)": "#111" };
const DEFAULT_STYLE = { foreground: null, background: null };

class Terminal {
  // Renders into `container`, and calls `sendInput` with responses to the program's queries.
  constructor(container, sendInput) {
    Object.assign(this, { container, sendInput, screen: document.createElement("div"), columns: 80, rows: 24 });
    container.replaceChildren(this.screen);
    this.reset();
  }

  reset() {
    Object.assign(this, {
      x: 0, y: 0, top: 0, bottom: this.rows - 1, attributes: DEFAULT_STYLE, partial: "", last: " ", saved: { x: 0, y: 0, attributes: DEFAULT_STYLE }, scrolledOut: [],
      lineDrawing: false, inserting: false, wraps: true, cursorVisible: true, applicationKeys: false, bracketedPaste: false, main: null });
    this.lines = this.empty();
  }

  empty() { return Array.from({ length: this.rows }, () => []); }
  row(y = this.y) { const cells = this.lines[y]; cells.element = null; return cells; }
  moveTo(x, y) { this.x = Math.max(0, Math.min(x, this.columns - 1)); this.y = Math.max(0, Math.min(y, this.rows - 1)); }

  resize(columns, rows) {
    while (this.lines.length > rows) if (this.y >= rows) { this.scrolledOut.push(this.lines.shift()); this.y--; } else this.lines.pop();
    while (this.lines.length < rows) this.lines.push([]);
    Object.assign(this, { columns, rows, top: 0, bottom: rows - 1 });
    this.moveTo(this.x, this.y);
    this.scheduleDraw();
  }

  write(text) {
    text = this.partial + text;
    this.partial = "";
    for (let index = 0; index < text.length; index = TOKEN.lastIndex) {
      TOKEN.lastIndex = index;
      const match = TOKEN.exec(text);
      if (!match && text.length - index < 4096) { this.partial = text.slice(index); break; } // incomplete escape sequence
      if (!match) { TOKEN.lastIndex = index + 1; continue; }
      const [all, mark, params, end, set, which, escape] = match;
      if (end) this.control(mark + end, params.split(/[;:]/).map(Number));
      else if (set) this.lineDrawing = set === "(" ? which === "0" : this.lineDrawing;
      else if (escape) this.escape(escape);
      else if (all < " " || all === "\x7f") this.controlChar(all);
      else if (all[0] !== "\x1b") this.print(all);
    }
    this.scheduleDraw();
  }

  print(text) {
    for (let char of text) {
      if (/\p{M}|\u200d/u.test(char) && this.x) { const cells = this.row(); cells[this.x - 1] = [cells[this.x - 1][0] + char, this.attributes]; continue; }
      if (this.lineDrawing && char >= "`" && char <= "~") char = LINE_DRAWING[char.charCodeAt() - 96];
      const wide = WIDE.test(char) ? 2 : 1;
      if (this.x + wide > this.columns) if (this.wraps) { this.x = 0; this.lineFeed(); } else this.x = this.columns - wide;
      const cells = this.row();
      this.fill(cells, cells.length, this.x, DEFAULT_STYLE);
      cells.splice(this.x, this.inserting ? 0 : wide, [char, this.attributes], ...wide === 2 ? [["", this.attributes]] : []);
      cells.length = Math.min(cells.length, this.columns);
      this.x += wide; // may pass the last column: wrapping is deferred until the next character
      this.last = char;
    }
  }

  fill(cells, from, until, attributes = this.attributes) { for (let x = from; x < until; x++) cells[x] = [" ", attributes === DEFAULT_STYLE ? DEFAULT_STYLE : { ...DEFAULT_STYLE, background: attributes.background }]; }

  scroll(count, from = this.top) { // a positive count scrolls up, a negative count down
    for (let n = Math.min(count, this.rows); n > 0; n--) { this.lines.splice(from, 1); this.lines.splice(this.bottom, 0, []); }
    for (let n = Math.max(count, -this.rows); n < 0; n++) { this.lines.splice(this.bottom, 1); this.lines.splice(from, 0, []); }
  }

  lineFeed() {
    if (this.y !== this.bottom) return this.moveTo(this.x, this.y + 1);
    if (!this.top && !this.main) this.scrolledOut.push(this.lines[0]);
    this.scroll(1);
  }

  controlChar(char) {
    if (char === "\r") this.x = 0;
    else if (char === "\n" || char === "\v" || char === "\f") this.lineFeed();
    else if (char === "\b") this.moveTo(Math.min(this.x, this.columns - 1) - 1, this.y);
    else if (char === "\t") this.moveTo((this.x | 7) + 1, this.y);
  }

  escape(char) {
    if (char === "7") this.saved = { x: this.x, y: this.y, attributes: this.attributes };
    else if (char === "8") Object.assign(this, this.saved);
    else if (char === "D") this.lineFeed();
    else if (char === "E") { this.x = 0; this.lineFeed(); }
    else if (char === "M") this.y === this.top ? this.scroll(-1) : this.moveTo(this.x, this.y - 1);
    else if (char === "c") this.reset();
  }

  control(command, params) {
    const n = params[0] || 1, m = params[1] || 1, y = this.y, x = Math.min(this.x, this.columns - 1), cells = this.row();
    switch (command) {
      case "A": return this.moveTo(x, y - n);
      case "B": case "e": return this.moveTo(x, y + n);
      case "C": case "a": return this.moveTo(x + n, y);
      case "D": return this.moveTo(x - n, y);
      case "E": return this.moveTo(0, y + n);
      case "F": return this.moveTo(0, y - n);
      case "G": case "`": return this.moveTo(n - 1, y);
      case "d": return this.moveTo(x, n - 1);
      case "H": case "f": return this.moveTo(m - 1, n - 1);
      case "J": // erase in display: below the cursor, above it, or all
        for (let line = params[0] ? 0 : y + 1; line < (params[0] === 1 ? y : this.rows); line++) this.fill(this.lines[line] = [], 0, this.attributes.background ? this.columns : 0);
        if (params[0] > 1) return;
      case "K": // reached from "J" too; erase in line: to the end, from the start, or all
        if (params[0] !== 1 && !this.attributes.background) { cells.length = params[0] ? 0 : Math.min(cells.length, x); return; }
        return this.fill(cells, params[0] ? 0 : x, params[0] === 1 ? x + 1 : this.columns);
      case "L": return this.scroll(-n, y);
      case "M": return this.scroll(n, y);
      case "P": return cells.splice(x, n);
      case "@": this.fill(cells, cells.length, x); cells.splice(x, 0, ...Array(Math.min(n, this.columns)).fill([" ", DEFAULT_STYLE])); cells.length = Math.min(cells.length, this.columns); return;
      case "X": return this.fill(cells, x, Math.min(x + n, this.columns));
      case "S": return this.scroll(n);
      case "T": return this.scroll(-n);
      case "b": return this.print(this.last.repeat(Math.min(n, this.columns)));
      case "r": this.top = Math.min(n, this.rows) - 1; this.bottom = Math.min(params[1] || this.rows, this.rows) - 1; return this.moveTo(0, 0);
      case "s": return this.escape("7");
      case "u": return this.escape("8");
      case "c": return this.sendInput("\x1b[?1;2c");
      case "n": return params[0] === 6 ? this.sendInput(`\x1b[${y + 1};${x + 1}R`) : this.sendInput("\x1b[0n");
      case "h": case "l": if (params[0] === 4) this.inserting = command === "h"; return;
      case "m": return this.colour(params);
      case "?h": case "?l": for (const mode of params) this.mode(mode, command === "?h");
    }
  }

  mode(mode, on) {
    const name = { 1: "applicationKeys", 7: "wraps", 25: "cursorVisible", 2004: "bracketedPaste" }[mode];
    if (name) this[name] = on;
    if (mode !== 47 && mode !== 1047 && mode !== 1049 || on === !!this.main) return;
    if (on) { this.main = { lines: this.lines, x: this.x, y: this.y, attributes: this.attributes }; this.lines = this.empty(); return; }
    Object.assign(this, this.main, { main: null });
    this.resize(this.columns, this.rows);
  }

  colour(params) {
    const attributes = { ...this.attributes };
    const extendedColour = index => params[index + 1] === 5 ? paletteColour(params[index + 2]) : `rgb(${params.slice(index + 2, index + 5).map(value => value || 0)})`;
    for (let index = 0; index < params.length; index++) {
      const n = params[index], light = n >= 90 ? 8 : 0, layer = n % 100 >= 90 || n < 40 ? "foreground" : "background";
      if (n === 0) Object.assign(attributes, { foreground: null, background: null, bold: false, faint: false, italic: false, underline: false, inverse: false, strikethrough: false });
      else if (n === 38 || n === 48) { attributes[n === 38 ? "foreground" : "background"] = extendedColour(index); index += params[index + 1] === 5 ? 2 : 4; }
      else if (n === 39 || n === 49) attributes[n === 39 ? "foreground" : "background"] = null;
      else if (n >= 30 && n < 50 || n >= 90 && n < 108) attributes[layer] = paletteColour(n % 10 + light);
      else if (n === 22) attributes.bold = attributes.faint = false;
      else { const name = { 1: "bold", 2: "faint", 3: "italic", 4: "underline", 7: "inverse", 9: "strikethrough" }[n % 20]; if (name && n < 30) attributes[name] = n < 20; }
    }
    this.attributes = attributes;
  }

  scheduleDraw() { this.frame ??= requestAnimationFrame(() => this.draw()); }

  draw() {
    const atEnd = this.container.scrollTop + this.container.clientHeight > this.container.scrollHeight - 40;
    this.frame = null;
    for (const cells of this.scrolledOut.splice(0).slice(-MAX_SCROLLBACK_LINES)) this.screen.before(renderLine(cells, -1));
    while (this.container.children.length > MAX_SCROLLBACK_LINES) this.container.firstChild.remove();
    this.lines.forEach((cells, y) => {
      const cursor = this.cursorVisible && y === this.y ? Math.min(this.x, this.columns - 1) : -1, old = this.screen.children[y];
      if (old && cells.element === old && cells.cursor === cursor) return;
      Object.assign(cells, { cursor, element: renderLine(cells, cursor) });
      if (old) old.replaceWith(cells.element); else this.screen.append(cells.element);
    });
    while (this.screen.children.length > this.rows) this.screen.lastChild.remove();
    if (atEnd) this.container.scrollTop = this.container.scrollHeight;
  }

  // Returns the sequence for a key press, or "" if the browser handles the key or delivers it as text input.
  key({ key, ctrlKey, altKey, shiftKey, metaKey }) {
    const mode = 1 + shiftKey + 2 * altKey + 4 * ctrlKey;
    if (metaKey || ctrlKey && shiftKey || key === "Tab" && shiftKey || ctrlKey && key === "v") return "";
    if (key in KEYS) return mode > 1 ? `\x1b[1;${mode}${KEYS[key]}` : `\x1b${this.applicationKeys || key[0] === "F" ? "O" : "["}${KEYS[key]}`;
    if (key in TILDE_KEYS) return `\x1b[${TILDE_KEYS[key]}${mode > 1 ? `;${mode}` : ""}~`;
    if (key in CONTROL_KEYS) return (altKey ? "\x1b" : "") + CONTROL_KEYS[key];
    if (key.length > 1 || !ctrlKey && !altKey || ctrlKey && altKey) return "";
    return altKey ? `\x1b${key}` : /[a-z@[\\\]^_ ]/i.test(key) ? String.fromCharCode(key.toUpperCase().charCodeAt() & 31) : "";
  }

  encodePaste(text) {
    const lines = text.replace(/\x1b/g, "").replace(/\r?\n/g, "\r");
    return this.bracketedPaste ? `\x1b[200~${lines}\x1b[201~` : lines;
  }
}

function paletteColour(n) { // 16 theme colours, a 6x6x6 colour cube, then 24 greys
  if (n < 16) return `var(--t${n})`;
  if (n > 231) return `rgb(${Array(3).fill(10 * n - 2312)})`;
  return `rgb(${[36, 6, 1].map(step => Math.floor((n - 16) / step) % 6).map(value => value && 40 * value + 55)})`;
}

function renderLine(cells, cursor) {
  const line = document.createElement("div");
  let span, attributes;
  for (let x = 0; x < Math.max(cells.length, cursor + 1); x++) {
    const [char, cellStyle] = cells[x] ?? [" ", DEFAULT_STYLE];
    if (cellStyle !== attributes || x === cursor || x === cursor + 1) {
      span = line.appendChild(document.createElement("span"));
      attributes = cellStyle;
      const [front, back] = cellStyle.inverse ? [cellStyle.background ?? "var(--background)", cellStyle.foreground ?? "var(--foreground)"] : [cellStyle.foreground, cellStyle.background];
      span.style.color = (back && (FOREGROUND_ON_COLOUR[front] ?? front ?? DEFAULT_FOREGROUND[back])) ?? front ?? "";
      span.style.background = back?.replace("--t", "--b") ?? ""; // mid-tone backgrounds suit both light and dark text
      span.className = ["bold", "faint", "italic", "underline", "strikethrough"].filter(value => cellStyle[value]).join(" ") + (x === cursor ? " cursor" : "");
    }
    span.textContent += char;
  }
  return line;
}
