//go:build !linux && !darwin

package store

// isOnNetworkFS returns false, because network file systems are detected only on Linux and macOS.
func isOnNetworkFS(string) bool { return false }
