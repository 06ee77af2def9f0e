/* SPDX-License-Identifier: LGPL-3.0-only WITH LGPL-3.0-linking-exception
 *
 * An image is a database at one moment. It shares the pages of the main file,
 * holds no lock, and may outlive its node. Any thread of this process can open
 * it once, with the VFS "dqlite-image" and its decimal ID as the file name.
 */
#ifndef DQLITE_IMAGE_H_
#define DQLITE_IMAGE_H_

#include <stddef.h>
#include <stdint.h>

struct vfsSnapshot;

/* Allocates a page of zeros with one reference. NULL without memory. */
void *PageCreate(size_t size);

/* Drops a reference, and frees the page with the last one. */
void PageRelease(void *page);

/* Replaces *page by a copy if it has other references, and returns it. NULL
 * without memory. Only on the thread that creates images of the page. */
void *PageUnshare(void **page, size_t size);

/* Creates an image that references the pages of the snapshot that are in
 * @main_pages, and copies the others. Returns a code of SQLite. No ID is 0. */
int ImageCreate(const struct vfsSnapshot *snapshot,
		void *const *main_pages,
		size_t n_main_pages,
		uint32_t *id);

/* Frees the image with this ID, if there is one that was not opened. */
void ImageDiscard(uint32_t id);

#endif
