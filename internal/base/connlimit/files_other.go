//go:build !unix

package connlimit

import "math"

// MaxFiles returns how many files and connections this process may have open.
func MaxFiles() int { return math.MaxInt32 }
