// Accepts the certificate of a coordinator that a fabric's CA has signed. It is compiled, because
// .NET checks certificates on threads that cannot run PowerShell. C# 5, for Windows PowerShell.
using System.Net.Security;
using System.Security.Cryptography.X509Certificates;

namespace Outrider
{
    public static class FabricTrust
    {
        // Hosts and storage nodes have certificates from the same CA, with other names.
        const string CoordinatorName = "coordinator.outrider.internal";

        public static RemoteCertificateValidationCallback Of(X509Certificate2 ca)
        {
            return (sender, certificate, presented, errors) =>
            {
                if (presented == null || presented.ChainElements.Count == 0) return false;
                X509Certificate2 leaf = presented.ChainElements[0].Certificate;
                using (X509Chain chain = new X509Chain())
                {
                    chain.ChainPolicy.RevocationMode = X509RevocationMode.NoCheck;
                    chain.ChainPolicy.VerificationFlags = X509VerificationFlags.AllowUnknownCertificateAuthority;
                    chain.ChainPolicy.ExtraStore.Add(ca);
                    chain.ChainPolicy.ExtraStore.AddRange(presented.ChainPolicy.ExtraStore);
                    foreach (X509ChainElement element in presented.ChainElements)
                    {
                        chain.ChainPolicy.ExtraStore.Add(element.Certificate);
                    }
                    if (!chain.Build(leaf)) return false;
                    X509Certificate2 root = chain.ChainElements[chain.ChainElements.Count - 1].Certificate;
                    return System.Convert.ToBase64String(root.RawData) == System.Convert.ToBase64String(ca.RawData)
                        && leaf.GetNameInfo(X509NameType.DnsName, false) == CoordinatorName;
                }
            };
        }
    }
}
