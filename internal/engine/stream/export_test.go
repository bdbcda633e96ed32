package stream

// MostTableBytes lets tests lower the limit on a snapshot.
var MostTableBytes = &mostTableBytes
