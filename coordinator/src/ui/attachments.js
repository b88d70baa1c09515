// The files that go with the chat's next message. An image is `{name, url}`, and a text file is `{name, text}`.

import { $, html, size } from "./common.js";

const IMAGE_TYPES = ["image/png", "image/jpeg", "image/webp", "image/gif"];
const FILE_BYTES_MAX = 16 << 20;

let attached = [];

export const attachments = () => attached;

export function setAttachments(files) {
  attached = files;
  const preview = (file) => {
    const click = () => setAttachments(attached.filter((other) => other !== file));
    return html("button", { type: "button", title: "Remove", click }, file.url ? html("img", { src: file.url, alt: file.name }) : file.name);
  };
  $("attached").replaceChildren(...files.map(preview));
  $("ask").elements.text.required = files.length === 0;
}

function read(file, method) {
  const { promise, resolve, reject } = Promise.withResolvers();
  const reader = new FileReader();
  reader.onload = () => resolve(reader.result);
  reader.onerror = () => reject(new Error("it cannot be read"));
  reader[method](file);
  return promise;
}

async function attachmentOf(file, takesImages) {
  const { name, type } = file;
  if (file.size > FILE_BYTES_MAX) throw new Error(`it is larger than ${size(FILE_BYTES_MAX)}`);
  if (IMAGE_TYPES.includes(type)) {
    if (!takesImages) throw new Error("this model takes no images");
    return { name, url: await read(file, "readAsDataURL") };
  }

  const text = await read(file, "readAsText");
  if (type === "application/pdf" || /[\0\uFFFD]/.test(text)) throw new Error("it is neither UTF-8 text nor a PNG, JPEG, WebP or GIF image");
  return { name, text: text.replaceAll("\r\n", "\n") };
}

// Takes files from the button, the clipboard and drops. `refuse` gets a sentence for each that cannot be attached.
export function acceptFiles({ takesImages, refuse }) {
  async function attach(files) {
    for (const file of [...files]) {
      try {
        const attachment = await attachmentOf(file, takesImages());
        setAttachments([...attached, attachment]);
      } catch (error) {
        refuse(`${file.name} is not attached: ${error.message}.`);
      }
    }
  }

  $("attach").addEventListener("click", () => $("files").click());
  $("files").addEventListener("change", (event) => {
    attach(event.target.files);
    event.target.value = "";
  });
  $("chat").addEventListener("paste", (event) => attach(event.clipboardData.files));
  $("chat").addEventListener("dragover", (event) => event.dataTransfer.types.includes("Files") && event.preventDefault());
  $("chat").addEventListener("drop", (event) => {
    if (event.dataTransfer.files.length) event.preventDefault();
    attach(event.dataTransfer.files);
  });
}
