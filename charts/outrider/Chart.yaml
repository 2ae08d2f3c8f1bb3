apiVersion: v2
name: outrider
description: Coordinators and storage nodes of an Outrider protection fabric for virtual machines
type: application
version: 0.7.0
appVersion: "0.7.0"
kubeVersion: ">=1.28.0-0"
keywords: [backup, hyper-v, virtual machines, disaster recovery]
