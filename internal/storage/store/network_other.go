//go:build !linux && !darwin

package store

func onNetwork(string) bool { return false }
