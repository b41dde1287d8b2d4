/* Lets a request without proxy headers skip their removal.

   Envoy removes them with one lookup for each listed name, and a regular expression for each header
   of the request. Nearly no request has one. This "early header mutation" runs first, and ends the
   chain of mutations if no header is listed and none has an underscore in its name. It changes
   nothing, so Envoy removes the same headers with and without it.

   `make envoy-module` compiles it like `http1_fixup.c`, which also names the source of the ABI. */

typedef unsigned long size;
struct text { const char *at; size length; };
struct header { struct text name, value; };

#define ENVOY(name) envoy_dynamic_module_callback_early_header_mutation_##name
#define ON(name) envoy_dynamic_module_on_early_header_mutation_##name

size ENVOY(get_headers_size)(void *envoy);
_Bool ENVOY(get_headers)(void *envoy, struct header *headers);

void *calloc(size count, size element_size);
void free(void *memory);
void *memchr(const void *memory, int byte, size length);
int memcmp(const void *left, const void *right, size length);

enum { SKIP_REMOVAL, RUN_REMOVAL };
enum { MAX_HEADERS = 64 }; /* A request with more is not scanned. */
enum { MAX_NAMES = 32, MAX_NAME_LENGTH = 31 };

struct name { unsigned char length; char text[MAX_NAME_LENGTH]; };
struct name_list { size count; struct name names[MAX_NAMES]; };

const char source_hash[] = SOURCE;

/* Parse lower-case names, each followed by a comma. Return false for any other text. */
static _Bool parse_names(struct text config, struct name_list *list) {
  for (size index = 0; index < config.length; index++) {
    if (list->count == MAX_NAMES) return 0;
    struct name *name = &list->names[list->count];
    char character = config.at[index];
    _Bool valid = character == '-' || (character >= 'a' && character <= 'z');
    if (character == ',') list->count++;
    else if (valid && name->length < MAX_NAME_LENGTH) name->text[name->length++] = character;
    else return 0;
  }
  return config.length && config.at[config.length - 1] == ',';
}

static _Bool is_listed(const struct name_list *list, struct text text) {
  for (const struct name *name = list->names; name < list->names + list->count; name++)
    if (name->length == text.length && !memcmp(name->text, text.at, text.length)) return 1;
  return 0;
}

/* Envoy has already converted the request's header names to lower case. */
_Bool ON(mutate)(const struct name_list *list, void *envoy) {
  struct header headers[MAX_HEADERS];
  size count = ENVOY(get_headers_size)(envoy);
  if (count > MAX_HEADERS || !ENVOY(get_headers)(envoy, headers)) return RUN_REMOVAL;
  for (size index = 0; index < count; index++) {
    struct text name = headers[index].name;
    if (memchr(name.at, '_', name.length) || is_listed(list, name)) return RUN_REMOVAL;
  }
  return SKIP_REMOVAL;
}

/* A null result makes Envoy reject the configuration. */
struct name_list *ON(config_new)(void *envoy, struct text name, struct text config) {
  struct name_list *list = calloc(1, sizeof *list);
  if (list && parse_names(config, list)) return list;
  free(list);
  return 0;
}

void ON(config_destroy)(struct name_list *list) { free(list); }
const char *envoy_dynamic_module_on_program_init(void) { return "v0.2.0"; }
