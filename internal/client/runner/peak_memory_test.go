package runner

import (
	"bytes"
	"runtime"
	"testing"

	"golang.org/x/sys/unix"
)

func TestPeakMemory_IsInBytes(t *testing.T) {
	touched := bytes.Repeat([]byte{1}, 32<<20)
	own, _ := peakMemoryBytes()
	runtime.KeepAlive(touched)

	// The kernel's two figures are sampled separately, so they are not exactly equal.
	if upperBound := 2 * maxResidentBytes(unix.RUSAGE_SELF); own < int64(len(touched)) || own > upperBound {
		t.Errorf("the peak is %d bytes, want %d to %d", own, len(touched), upperBound)
	}
}
