package source

import (
	"testing"

	"github.com/millrace/millrace/internal/engine/access/temp"
)

func TestBlockDiskCache_RespectsSizeLimit(t *testing.T) {
	folder, err := temp.Open(t.TempDir())
	if err != nil {
		t.Fatal(err)
	}
	defer folder.Close()
	s := &BlockDiskCache{TempFolder: folder, MaxBytes: 10}
	defer s.EvictJob(0)
	for _, r := range []byteRange{{0, 11}, {0, 6}, {6, 12}} {
		key := blockCacheKey{byteRange: r}
		s.put(key, make([]byte, r.size()))
		if kept := s.get(key) != nil; kept != (r.to <= s.MaxBytes) {
			t.Errorf("%v is kept: %v", r, kept)
		}
	}
}
