package resources

import (
	"fmt"
	"math"

	pb "github.com/millrace/millrace/api/millracev1"
)

// MaxMemoryBytes is the maximum memory that one process may request. It keeps sums from overflowing.
const MaxMemoryBytes = 1 << 50

// UsableMemory returns how many bytes of a worker's memory a job with the given limits may use. The limits may be nil.
func UsableMemory(workerBytes int64, limits *pb.Limits) int64 {
	if limit := limits.GetMaxMemoryBytes(); limit > 0 {
		return min(limit, workerBytes)
	}
	return workerBytes
}

// SlotsForMemory returns how many of a worker's slots a lease must take to get neededBytes, if the slots divide
// usableBytes equally. For example, 5 GiB takes 3 of 8 slots that share 16 GiB. If the worker is too small, the result
// exceeds its slots.
func SlotsForMemory(neededBytes, usableBytes int64, workerSlots int) int {
	switch {
	case neededBytes <= 0:
		return 0
	case neededBytes > usableBytes:
		return workerSlots + 1
	}
	return min(int(math.Ceil(float64(neededBytes)*float64(workerSlots)/float64(usableBytes))), workerSlots)
}

// FormatMemory formats a size for a message, rounded up to whole MiB.
func FormatMemory(bytes int64) string {
	mebibytes := (bytes-1)>>20 + 1
	if mebibytes%1024 == 0 {
		return fmt.Sprint(mebibytes/1024, "GiB")
	}
	return fmt.Sprint(mebibytes, "MiB")
}
