//go:build !linux && !darwin

package store

func isOnNetworkFS(string) bool { return false }
