package bucket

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

const (
	// hashPrefix is the prefix of a downloaded file's version. The version is a hash of the content, so every
	// worker computes the same value.
	hashPrefix = "content-sha256:"
	// defaultDownloadBytes limits the total size of downloads if SetDownloads was not called. It equals the
	// default of --temp-bytes.
	defaultDownloadBytes = 64 << 30
	// The cache drops a download that has no readers if it holds more than maxDownloads files, or after
	// downloadTTL.
	maxDownloads = 1024
	downloadTTL  = 10 * time.Minute
)

var downloads = &downloadCache{maxBytes: defaultDownloadBytes}

// SetDownloads sets the folder in which this process keeps copies of web files, and the limit on their total size.
// Call it before the first request.
func SetDownloads(folder string, maxBytes int64) {
	downloads = &downloadCache{folder: folder, maxBytes: maxBytes}
}

// downloadCache holds copies of the web files that can't be read in ranges.
type downloadCache struct {
	folder string // the system's temporary folder if empty

	mu              sync.Mutex
	bytes, maxBytes int64       // the current and maximum total size; counts downloads in progress too
	files           []*download // the finished downloads, oldest first
	locks           sync.Map    // maps a URL to a channel that is closed when the URL's lock is released
}

// download is the local copy of a web file. It is a temporary file without a name, so it disappears when the
// process exits.
type download struct {
	cache        *downloadCache
	url, version string
	file         *os.File
	size         int64
	readers      int
	expiry       *time.Timer
}

// open returns the local copy of the given version of a web file. If the cache has no such copy, open downloads
// the file's current version. Concurrent callers share one download. The caller must release the returned
// download.
func (c *downloadCache) open(ctx context.Context, url, version string, get func() (*http.Response, error)) (*download, error) {
	unlock, err := c.lockURL(ctx, url)
	if err != nil {
		return nil, err
	}
	defer unlock()
	if d := c.find(url, version); d != nil {
		return d, nil
	}
	resp, err := get()
	if err != nil {
		return nil, err
	}
	return c.add(url, resp)
}

func (c *downloadCache) lockURL(ctx context.Context, url string) (unlock func(), err error) {
	own := make(chan struct{})
	for {
		other, taken := c.locks.LoadOrStore(url, own)
		if !taken {
			return func() { c.locks.Delete(url); close(own) }, nil
		}
		select {
		case <-other.(chan struct{}):
		case <-ctx.Done():
			return nil, ctx.Err()
		}
	}
}

func (c *downloadCache) find(url, version string) *download {
	c.mu.Lock()
	defer c.mu.Unlock()
	for _, d := range c.files {
		if d.url == url && d.version == version {
			d.readers++
			return d
		}
	}
	return nil
}

// add saves a response's body in the cache, and closes the body. The caller must release the returned download.
func (c *downloadCache) add(url string, resp *http.Response) (*download, error) {
	defer resp.Body.Close()
	if resp.ContentLength > c.maxBytes {
		return nil, c.tooLarge()
	}
	d := &download{cache: c, url: url, readers: 1}
	err := d.fill(resp.Body)
	if _, local := errors.AsType[*fs.PathError](err); local {
		err = &failure{class: badSetup, text: "the download can't be saved (" + err.Error() + "): set TMPDIR, or a worker's --temp-dir, to a folder with more room"}
	}
	same := c.find(url, d.version)
	c.mu.Lock()
	defer c.mu.Unlock()
	if err != nil || same != nil {
		c.drop(d)
		return same, err
	}
	d.expiry = time.AfterFunc(downloadTTL, func() { c.expire(d) })
	c.files = append(c.files, d)
	return d, nil
}

func (c *downloadCache) tooLarge() error {
	return &failure{class: refused, text: fmt.Sprintf("the server offers no ranges or no strong ETag, and downloads are limited to %d bytes at a time: "+
		"copy the file to a folder or a bucket, or raise the workers' --temp-bytes", c.maxBytes)}
}

func (d *download) fill(body io.Reader) (err error) {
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
	d.version = fmt.Sprintf("%s%x", hashPrefix, hash.Sum(nil))
	return nil
}

// Write appends to the file, if the cache has room.
func (d *download) Write(p []byte) (int, error) {
	if !d.cache.grow(d, int64(len(p))) {
		return 0, d.cache.tooLarge()
	}
	return d.file.Write(p)
}

// grow increases a download's size by the given number of bytes. It drops other downloads from the cache if it
// needs room. It returns false if there is still not enough room.
func (c *downloadCache) grow(d *download, bytes int64) bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	d.size += bytes
	c.bytes += bytes
	for c.bytes > c.maxBytes || len(c.files) >= maxDownloads {
		unused := slices.IndexFunc(c.files, func(d *download) bool { return d.readers == 0 })
		if unused < 0 {
			break
		}
		c.drop(c.files[unused])
	}
	return c.bytes <= c.maxBytes
}

func (c *downloadCache) release(d *download) {
	c.mu.Lock()
	defer c.mu.Unlock()
	d.readers--
	d.expiry.Reset(downloadTTL)
}

func (c *downloadCache) expire(d *download) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if d.readers == 0 && slices.Contains(c.files, d) {
		c.drop(d)
	}
}

// drop frees a download's disk space. The caller holds the lock.
func (c *downloadCache) drop(d *download) {
	c.files = slices.DeleteFunc(c.files, func(other *download) bool { return other == d })
	c.bytes -= d.size
	d.file.Close()
}

// downloadReader keeps its download in the cache until Close.
type downloadReader struct {
	io.Reader
	download *download
}

func (r downloadReader) Close() error {
	r.download.cache.release(r.download)
	return nil
}
