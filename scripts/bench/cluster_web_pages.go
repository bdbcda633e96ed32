package main

import (
	"cmp"
	"context"
	"fmt"
	"net/http"
	"net/http/httptest"
	"runtime"
	"syscall"
	"time"

	"github.com/millrace/millrace/internal/client/web"
	"github.com/millrace/millrace/internal/storage/store"
	"github.com/millrace/millrace/internal/tests/loadtest"
)

// measureWebPages measures the CPU cost of the web pages of a busy cluster. It loads each page once a second, as an
// open browser tab does. The CPU time includes the coordinator and the web server, but no browser.
func (b *bench) measureWebPages() error {
	return loadtest.WithCluster(context.Background(), store.NewMemory(), func(c *loadtest.Cluster) (err error) {
		fmt.Printf("%-26s %5s %7s %12s\n", "view", "kB", "p50 ms", "% of a core")
		for _, view := range c.WebPagePaths() {
			runtime.GC()
			site := web.New(web.NewClusterSource(c.Client, nil))
			size := 0
			before := ownCPUTime()
			took := medianOf(b.runCount, func(int) float64 {
				time.Sleep(time.Second)
				response := httptest.NewRecorder()
				began := time.Now()
				site.ServeHTTP(response, httptest.NewRequest(http.MethodGet, "http://127.0.0.1"+site.RootPath()+view, nil))
				size = response.Body.Len()
				if response.Code != http.StatusOK {
					err = cmp.Or(err, fmt.Errorf("/%s has the status %d", view, response.Code))
				}
				return time.Since(began).Seconds()
			})
			fmt.Printf("/%-25s %5d %7.1f %12.1f\n", view, size/1e3, took*1e3, 100*(ownCPUTime()-before).Seconds()/float64(b.runCount))
		}
		return err
	})
}

// ownCPUTime returns the user and system time of this process.
func ownCPUTime() time.Duration {
	var usage syscall.Rusage
	syscall.Getrusage(syscall.RUSAGE_SELF, &usage) // fails only for wrong arguments
	return time.Duration(usage.Utime.Nano() + usage.Stime.Nano())
}
