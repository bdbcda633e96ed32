package origin

import (
	"io"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/millrace/millrace/internal/tests/must"
)

func TestCompression_OnlyAtStartOrOnSlowNetwork(t *testing.T) {
	const size = 8 * streamAlwaysCompressBytes
	for _, c := range []struct {
		sentBefore int64
		wait       time.Duration
		compressed bool
	}{{0, 0, true}, {runAlwaysCompressBytes, time.Second, true}, {runAlwaysCompressBytes, 0, false}} {
		synctest.Test(t, func(t *testing.T) {
			var ofRun atomic.Int64
			var sent []byte
			ofRun.Store(c.sentBefore)
			p := newCompressingWriter(&ofRun, func(data []byte) error {
				time.Sleep(c.wait)
				sent = append(sent, data...)
				return nil
			})
			for range size / chunkBytes {
				_, err := p.Write([]byte(testContent[:chunkBytes]))
				must.OK(t, err)
			}
			must.OK(t, p.Close())
			n, err := io.Copy(io.Discard, newDecompressingReader(t.Context(), sent, func() ([]byte, error) { return nil, io.EOF }))
			if n != size || err != nil || len(sent) < size/4 != c.compressed {
				t.Errorf("%+v: %d bytes are sent, and %d arrive: %v", c, len(sent), n, err)
			}
		})
	}
}
