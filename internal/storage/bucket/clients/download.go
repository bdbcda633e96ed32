package clients

import (
	"context"
	"crypto/sha256"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"net/http"
	"os"
	"slices"
	"sync"
	"time"
)

// Workers read different ranges of a file, and must all see the same version. That is impossible to ensure if a web
// server doesn't support range requests or sends no strong ETag. Each process then downloads the whole file once,
// serves the ranges from its local copy, and uses the content's hash as the version.
//
// The copies are reference-counted, and only those without readers are evicted.

const (
	// contentHashVersionPrefix is the prefix of a downloaded file's version. The version is a hash of the content, so
	// every worker computes the same value.
	contentHashVersionPrefix = "content-sha256:"
	// defaultDownloadCacheBytes limits the total size of downloads if ConfigureDownloadCache was not called. It equals
	// the default of --temp-bytes.
	defaultDownloadCacheBytes = 64 << 30
	// The cache drops a download that has no readers if it holds more than maxCachedDownloads files, or after
	// downloadTTL.
	maxCachedDownloads = 1024
	downloadTTL        = 10 * time.Minute
)

var downloads = &downloadCache{maxBytes: defaultDownloadCacheBytes}

// ConfigureDownloadCache sets the folder in which this process keeps copies of web files, and the limit on their total
// size. Call it before the first request.
func ConfigureDownloadCache(folder string, maxBytes int64) {
	downloads = &downloadCache{folder: folder, maxBytes: maxBytes}
}

// downloadCache holds copies of the web files that can't be read in ranges.
type downloadCache struct {
	folder string // the system's temporary folder if empty

	mu                  sync.Mutex
	usedBytes, maxBytes int64             // the current and maximum total size; counts downloads in progress too
	files               []*cachedDownload // the finished downloads, oldest first
	locksByURL          sync.Map          // maps a URL to a channel that is closed when the URL's lock is released
}

// cachedDownload is the local copy of a web file. It is a temporary file without a name, so it disappears when the
// process exits.
type cachedDownload struct {
	cache        *downloadCache
	url, version string
	file         *os.File
	size         int64
	readerCount  int
	expiryTimer  *time.Timer
}

// acquireOrDownload returns the local copy of the given version of a web file. If the cache has no such copy, it
// downloads the file's current version. Concurrent callers share one download. The caller must release the returned
// download.
func (c *downloadCache) acquireOrDownload(
	ctx context.Context, url, version string, get func() (*http.Response, error),
) (*cachedDownload, error) {
	unlock, err := c.lockURL(ctx, url)
	if err != nil {
		return nil, err
	}
	defer unlock()

	if d := c.acquireCached(url, version); d != nil {
		return d, nil
	}
	resp, err := get()
	if err != nil {
		return nil, err
	}
	return c.saveResponse(url, resp)
}

// lockURL waits until no other caller holds the lock for the URL, and takes it.
func (c *downloadCache) lockURL(ctx context.Context, url string) (unlock func(), err error) {
	released := make(chan struct{})
	for {
		other, taken := c.locksByURL.LoadOrStore(url, released)
		if !taken {
			return func() { c.locksByURL.Delete(url); close(released) }, nil
		}
		select {
		case <-other.(chan struct{}):
		case <-ctx.Done():
			return nil, ctx.Err()
		}
	}
}

// acquireCached adds a reader to the copy of the given version, and returns that copy. It returns nil if there is none.
func (c *downloadCache) acquireCached(url, version string) *cachedDownload {
	c.mu.Lock()
	defer c.mu.Unlock()
	for _, d := range c.files {
		if d.url == url && d.version == version {
			d.readerCount++
			return d
		}
	}
	return nil
}

// saveResponse saves a response's body in the cache, and closes the body. The caller must release the returned
// download.
func (c *downloadCache) saveResponse(url string, resp *http.Response) (*cachedDownload, error) {
	defer resp.Body.Close()
	if resp.ContentLength > c.maxBytes {
		return nil, c.tooLargeError()
	}

	d := &cachedDownload{cache: c, url: url, readerCount: 1}
	err := d.saveBody(resp.Body)
	if _, isDiskError := errors.AsType[*fs.PathError](err); isDiskError {
		err = &requestFailure{class: classBadSetup, message: "the download can't be saved (" + err.Error() + "): set TMPDIR, or a worker's --temp-dir, to a folder with more room"}
	}

	// Discard the new copy if it is incomplete, or if the cache already contains the same content.
	existing := c.acquireCached(url, d.version)
	c.mu.Lock()
	defer c.mu.Unlock()
	if err != nil || existing != nil {
		c.evict(d)
		return existing, err
	}
	d.expiryTimer = time.AfterFunc(downloadTTL, func() { c.evictIfUnused(d) })
	c.files = append(c.files, d)
	return d, nil
}

func (c *downloadCache) tooLargeError() error {
	return &requestFailure{class: classRefused, message: fmt.Sprintf("the whole file must be downloaded, because the server lacks range requests or a strong ETag, but downloads are limited to %d bytes at a time: "+
		"copy the file to a folder or a bucket, or raise the workers' --temp-bytes", c.maxBytes)}
}

// saveBody copies a body to a new unlinked file, and sets the version to the body's hash.
func (d *cachedDownload) saveBody(body io.Reader) (err error) {
	d.file, err = os.CreateTemp(d.cache.folder, "millrace-download-")
	if err != nil {
		return err
	}
	if err := os.Remove(d.file.Name()); err != nil {
		return err
	}

	hash := sha256.New()
	if _, err := io.Copy(io.MultiWriter(d, hash), body); err != nil {
		return err
	}
	d.version = fmt.Sprintf("%s%x", contentHashVersionPrefix, hash.Sum(nil))
	return nil
}

// Write appends to the file, if the cache has enough capacity.
func (d *cachedDownload) Write(p []byte) (int, error) {
	if !d.cache.tryReserveBytes(d, int64(len(p))) {
		return 0, d.cache.tooLargeError()
	}
	return d.file.Write(p)
}

// tryReserveBytes increases a download's size by the given number of bytes. It drops other downloads from the cache if
// it needs their space. It returns false if the cache is still over its limit. The bytes count even then, until the
// download is evicted.
func (c *downloadCache) tryReserveBytes(d *cachedDownload, bytes int64) bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	d.size += bytes
	c.usedBytes += bytes

	for c.usedBytes > c.maxBytes || len(c.files) >= maxCachedDownloads {
		unused := slices.IndexFunc(c.files, func(d *cachedDownload) bool { return d.readerCount == 0 })
		if unused < 0 {
			break
		}
		c.evict(c.files[unused])
	}
	return c.usedBytes <= c.maxBytes
}

// release removes a reader from a download, and restarts the download's TTL.
func (c *downloadCache) release(d *cachedDownload) {
	c.mu.Lock()
	defer c.mu.Unlock()
	d.readerCount--
	d.expiryTimer.Reset(downloadTTL)
}

func (c *downloadCache) evictIfUnused(d *cachedDownload) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if d.readerCount == 0 && slices.Contains(c.files, d) {
		c.evict(d)
	}
}

// evict frees a download's disk space. The caller holds the lock.
func (c *downloadCache) evict(d *cachedDownload) {
	c.files = slices.DeleteFunc(c.files, func(other *cachedDownload) bool { return other == d })
	c.usedBytes -= d.size
	d.file.Close()
}

// downloadReader keeps its download in the cache until Close.
type downloadReader struct {
	io.Reader
	download *cachedDownload
}

func (r downloadReader) Close() error {
	r.download.cache.release(r.download)
	return nil
}
