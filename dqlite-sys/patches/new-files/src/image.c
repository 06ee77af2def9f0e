/* SPDX-License-Identifier: LGPL-3.0-only WITH LGPL-3.0-linking-exception */
#include "image.h"

#include <pthread.h>
#include <sqlite3.h>
#include <stdatomic.h>
#include <stdlib.h>
#include <string.h>

#include "vfs.h"

/* The reference count precedes the content of a page. */
static _Atomic uint64_t *references(void *page)
{
	return (_Atomic uint64_t *)page - 1;
}

void *PageCreate(size_t size)
{
	_Atomic uint64_t *count = sqlite3_malloc64(sizeof *count + size);
	if (count == NULL) {
		return NULL;
	}
	atomic_init(count, 1);
	return memset((void *)(count + 1), 0, size);
}

void PageRelease(void *page)
{
	if (atomic_fetch_sub(references(page), 1) == 1) {
		sqlite3_free((void *)references(page));
	}
}

static void *pageCopy(const void *page, size_t size)
{
	void *copy = PageCreate(size);
	return copy == NULL ? NULL : memcpy(copy, page, size);
}

void *PageUnshare(void **page, size_t size)
{
	if (atomic_load(references(*page)) > 1) {
		void *copy = pageCopy(*page, size);
		if (copy == NULL) {
			return NULL;
		}
		PageRelease(*page);
		*page = copy;
	}
	return *page;
}

struct image
{
	struct image *next; /* In the list of unopened images. */
	uint32_t id;
	size_t page_size;
	size_t n_pages;
	void *pages[];
};

struct imageFile
{
	sqlite3_file base;
	struct image *image;
};

/* Protects the next two variables. */
static pthread_mutex_t mutex = PTHREAD_MUTEX_INITIALIZER;
static struct image *unopened;
static uint32_t last_id;

static sqlite3_vfs *unix_vfs;

/* Removes an image from the list. NULL if it is not there. */
static struct image *imageTake(uint32_t id)
{
	pthread_mutex_lock(&mutex);
	struct image **link = &unopened;
	while (*link != NULL && (*link)->id != id) {
		link = &(*link)->next;
	}
	struct image *image = *link;
	if (image != NULL) {
		*link = image->next;
	}
	pthread_mutex_unlock(&mutex);
	return image;
}

static void imageFree(struct image *image)
{
	for (size_t i = 0; image != NULL && i < image->n_pages; i++) {
		PageRelease(image->pages[i]);
	}
	free(image);
}

static int fileClose(sqlite3_file *file)
{
	imageFree(((struct imageFile *)file)->image);
	return SQLITE_OK;
}

static int fileRead(sqlite3_file *file, void *buf, int amount, sqlite3_int64 offset)
{
	const struct image *image = ((struct imageFile *)file)->image;
	size_t index = (size_t)(offset / image->page_size);
	size_t start = (size_t)(offset % image->page_size);
	char *out = buf;
	for (size_t left = (size_t)amount; left > 0; index++, start = 0) {
		if (index >= image->n_pages) {
			memset(out, 0, left);
			return SQLITE_IOERR_SHORT_READ;
		}
		size_t n = image->page_size - start;
		n = n < left ? n : left;
		memcpy(out, (char *)image->pages[index] + start, n);
		out += n;
		left -= n;
	}
	return SQLITE_OK;
}

static int fileSize(sqlite3_file *file, sqlite3_int64 *size)
{
	const struct image *image = ((struct imageFile *)file)->image;
	*size = (sqlite3_int64)image->n_pages * (sqlite3_int64)image->page_size;
	return SQLITE_OK;
}

static int fileWrite(sqlite3_file *file, const void *buf, int amount, sqlite3_int64 offset)
{
	return SQLITE_READONLY;
}

static int fileTruncate(sqlite3_file *file, sqlite3_int64 size)
{
	return SQLITE_READONLY;
}

static int fileNoop(sqlite3_file *file, int flags)
{
	return SQLITE_OK;
}

static int fileCheckReservedLock(sqlite3_file *file, int *reserved)
{
	*reserved = 0;
	return SQLITE_OK;
}

static int fileControl(sqlite3_file *file, int op, void *arg)
{
	return SQLITE_NOTFOUND;
}

/* SQLite looks for no WAL and no journal of an immutable file. */
static int fileCharacteristics(sqlite3_file *file)
{
	return SQLITE_IOCAP_IMMUTABLE;
}

static const sqlite3_io_methods methods = {
	.iVersion = 1,
	.xClose = fileClose,
	.xRead = fileRead,
	.xWrite = fileWrite,
	.xTruncate = fileTruncate,
	.xSync = fileNoop,
	.xFileSize = fileSize,
	.xLock = fileNoop,
	.xUnlock = fileNoop,
	.xCheckReservedLock = fileCheckReservedLock,
	.xFileControl = fileControl,
	.xDeviceCharacteristics = fileCharacteristics,
};

static int vfsOpen(sqlite3_vfs *vfs, const char *name, sqlite3_file *file, int flags, int *out_flags)
{
	if (name == NULL) {
		/* A temporary file, for example of a sort. */
		return unix_vfs->xOpen(unix_vfs, name, file, flags, out_flags);
	}
	struct image *image = imageTake((uint32_t)strtoul(name, NULL, 10));
	if (image == NULL) {
		file->pMethods = NULL;
		return SQLITE_CANTOPEN;
	}
	*(struct imageFile *)file = (struct imageFile){ { &methods }, image };
	if (out_flags != NULL) {
		*out_flags = SQLITE_OPEN_READONLY;
	}
	return SQLITE_OK;
}

static int vfsFullPathname(sqlite3_vfs *vfs, const char *name, int size, char *out)
{
	sqlite3_snprintf(size, out, "%s", name);
	return SQLITE_OK;
}

static void vfsRegister(void)
{
	static sqlite3_vfs vfs;
	unix_vfs = sqlite3_vfs_find("unix");
	/* Its szOsFile is larger than struct imageFile. */
	vfs = *unix_vfs;
	vfs.zName = "dqlite-image";
	vfs.xOpen = vfsOpen;
	vfs.xFullPathname = vfsFullPathname;
	sqlite3_vfs_register(&vfs, 0);
}

int ImageCreate(const struct vfsSnapshot *snapshot,
		void *const *main_pages,
		size_t n_main_pages,
		uint32_t *id)
{
	static pthread_once_t once = PTHREAD_ONCE_INIT;
	pthread_once(&once, vfsRegister);

	struct image *image = malloc(sizeof *image + snapshot->page_count * sizeof(void *));
	if (image == NULL) {
		return SQLITE_NOMEM;
	}
	*image = (struct image){ .page_size = snapshot->page_size };
	for (size_t i = 0; i < snapshot->page_count; i++) {
		/* Each count is a cache miss, and the node waits for all. */
		if (i + 16 < n_main_pages) {
			__builtin_prefetch((void *)references(main_pages[i + 16]), 1);
		}
		void *page = snapshot->pages[i];
		if (i < n_main_pages && page == main_pages[i]) {
			atomic_fetch_add(references(page), 1);
		} else if ((page = pageCopy(page, image->page_size)) == NULL) {
			imageFree(image);
			return SQLITE_NOMEM;
		}
		image->pages[image->n_pages++] = page;
	}

	pthread_mutex_lock(&mutex);
	last_id = last_id % UINT32_MAX + 1;
	*id = image->id = last_id;
	image->next = unopened;
	unopened = image;
	pthread_mutex_unlock(&mutex);
	return SQLITE_OK;
}

void ImageDiscard(uint32_t id)
{
	imageFree(imageTake(id));
}
