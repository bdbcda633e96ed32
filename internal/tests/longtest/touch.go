package longtest

import (
	"os"
	"time"
)

// KeepTouchingFiles changes the modification times of files now, and again and again until stop is called. An
// incremental run then finds that the files are still being written, and doesn't spend seconds waiting for them.
func KeepTouchingFiles(paths ...string) (stop func()) {
	touch := func() {
		for _, path := range paths {
			_ = os.Chtimes(path, time.Time{}, time.Now()) // the test may have moved the file
		}
	}
	touch()
	stopped := make(chan struct{})
	go func() {
		for tick := time.Tick(20 * time.Millisecond); ; {
			select {
			case <-tick:
				touch()
			case <-stopped:
				return
			}
		}
	}()
	return func() { stopped <- struct{}{} }
}
