apiVersion: v2
name: aikv
description: A highly available, Redis-compatible key-value server
type: application
version: 0.3.0
appVersion: "0.3.0"
