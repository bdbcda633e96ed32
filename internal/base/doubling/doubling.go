// Package doubling computes the delays of an exponential backoff. It uses no clock and no randomness, so pure state
// machines can import it. Waiting and jitter are left to the caller.
package doubling

import "time"

// Delay returns first, doubled n times, but at most limit. It doesn't overflow, however large n is.
func Delay(first, limit time.Duration, n int) time.Duration {
	if first > limit>>n {
		return limit
	}
	return first << n
}

// Next returns the delay that follows previous, which is 0 before the first delay.
func Next(previous, first, limit time.Duration) time.Duration {
	return min(max(2*previous, first), limit)
}
