package storeurl

import (
	"bytes"
	"crypto/rand"
	"io"
	"path/filepath"
	"testing"

	"github.com/millrace/millrace/internal/storage/store"
	"github.com/millrace/millrace/internal/tests/storetest"
)

func eachBench(b *testing.B, bench func(*testing.B, store.Store)) {
	b.Run("folder", func(b *testing.B) { bench(b, mustOpen(b, filepath.Join(b.TempDir(), "store"))) })
	b.Run("scratch", func(b *testing.B) {
		s, err := store.OpenFolderWithoutSync(b.TempDir())
		if err != nil {
			b.Fatal(err)
		}
		defer s.Close()
		bench(b, s)
	})
	for _, scheme := range storetest.Schemes {
		b.Run(scheme, func(b *testing.B) { bench(b, mustOpen(b, bucketURL(b, scheme))) })
	}
}

func create(b *testing.B, s store.Store, data []byte) string {
	name := "bench/" + rand.Text()
	if err := s.Create(b.Context(), name, bytes.NewReader(data)); err != nil {
		b.Fatal(err)
	}
	return name
}

// BenchmarkCreate measures the latency of one small object.
func BenchmarkCreate(b *testing.B) {
	eachBench(b, func(b *testing.B, s store.Store) {
		for data := make([]byte, 1000); b.Loop(); {
			create(b, s, data)
		}
	})
}

// BenchmarkCreates measures the throughput of small objects, with 16 writers per processor.
func BenchmarkCreates(b *testing.B) {
	eachBench(b, func(b *testing.B, s store.Store) {
		b.SetParallelism(16)
		b.RunParallel(func(pb *testing.PB) {
			for data := make([]byte, 1000); pb.Next(); {
				create(b, s, data)
			}
		})
		b.ReportMetric(float64(b.N)/b.Elapsed().Seconds(), "creates/s")
	})
}

// BenchmarkLarge measures the sequential throughput of large objects.
func BenchmarkLarge(b *testing.B) {
	data := make([]byte, 64<<20)
	b.Run("write", func(b *testing.B) {
		eachBench(b, func(b *testing.B, s store.Store) {
			b.SetBytes(int64(len(data)))
			for b.Loop() {
				if err := s.Delete(b.Context(), create(b, s, data)); err != nil {
					b.Fatal(err)
				}
			}
		})
	})
	b.Run("read", func(b *testing.B) {
		eachBench(b, func(b *testing.B, s store.Store) {
			b.SetBytes(int64(len(data)))
			for name := create(b, s, data); b.Loop(); {
				r, err := s.Read(b.Context(), name, 0, -1)
				if err != nil {
					b.Fatal(err)
				}
				if _, err := io.Copy(io.Discard, r); err != nil {
					b.Fatal(err)
				}
				r.Close()
			}
		})
	})
}
